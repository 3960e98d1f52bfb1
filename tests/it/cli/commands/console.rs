//! `claimlock console`, over HTTP. tests/system/console has the browser test.

use super::*;
use crate::support::claims::strict_claim;
use crate::support::credentials::{CredentialsFile, credential, token_of};
use crate::support::logs::Logs;
use crate::support::postgres::Database;
use crate::support::program::Program;
use crate::support::redis::RedisServer;
use crate::support::requests::renew_claim;
use crate::support::{behaviour, builders::*};
use tokio::io::{AsyncBufReadExt as _, BufReader};

const HOSTILE: &str = r#"-<img src=x> "&amp; \'$(touch hit)'"#;

const EMPTY_ITEM: &str = r#"{"tenant":"","scope":"","name":"","version":""}"#;

struct Console {
    sh: Shell,
    url: String,
    _process: Process,
}

impl Console {
    async fn start(sh: Shell, flags: &str) -> Self {
        let mut _process = sh.start(&format!("console {flags}"), &[]);
        let mut lines = BufReader::new(_process.take_stdout()).lines();
        let url = lines.next_line().await.unwrap().unwrap();
        Self { sh, url, _process }
    }

    async fn curl(&self, page: &str, flags: &[&str]) -> String {
        let mut curl = self.sh.program("curl");
        curl.arg("-siL").args(flags).arg(self.url.clone() + page);
        run(curl).await.stdout
    }

    async fn get(&self, page: &str) -> String {
        self.curl(page, &[]).await
    }

    async fn post(&self, page: &str, fields: &str, items: &[String]) -> String {
        let origin = format!("Origin: {}", self.url.rsplitn(3, '/').last().unwrap());
        self.curl(page, &["-H", &origin, "-d", &form(fields, items)])
            .await
    }

    /// Follows "Next page" and "Continue the scan" to the end.
    async fn all(&self, first: &str) -> String {
        let (mut next, mut pages) = (Some(first.to_owned()), String::new());
        while let Some(link) = next {
            let page = self.get(&link).await;
            assert!(page.matches("shown").count() <= 100);
            next = between(&page, r#"rel="next" href=""#, '"').pop();
            pages += &page;
        }
        pages
    }

    async fn items(&self, page: &str) -> Vec<String> {
        between(&self.all(page).await, r#"name="item" value=""#, '"')
    }
}

#[tokio::test]
async fn old_application_schema_is_refused() {
    const ADVICE: &str = "apply the output of claimlock schema";
    const PENDING: &str =
        "INSERT INTO claimlock_effects (claim, id, scope, key, name, request, tries, used_by)
        VALUES ('c', repeat('a', 32), '', 'k', 'charge', '', 1, 'worker')";
    let (redis, reference) = (RedisServer::start().await, "a".repeat(32));
    for schema in [
        include_str!("../../../compat/v4/schema.sql"),
        include_str!("../../../compat/v5/schema.sql"),
        include_str!("../../../compat/v6/schema.sql"),
    ] {
        let database = Database::empty().await;
        let sql = database.connect().await;
        sql.batch_execute(schema).await.unwrap();
        sql.batch_execute(PENDING).await.unwrap();
        let flag = format!("--steps-database-url={}", database.url());

        let server = Program::ready(&redis.url(), &[&flag]).await;
        server.wait_for_log(ADVICE).await;
        let sh = Shell::new(server.grpc);
        sh.exits(0, &format!("claim {}", database.name())).await;

        let change = format!("allow-retry {reference} --force --yes --reason=r");
        let get = format!("get {reference}");
        for line in ["ls", "ls --kind=interrupted", &get, &change] {
            sh.fails(2, &format!("steps {line} {flag}"), &[ADVICE])
                .await;
        }
        let doctor = format!("doctor --redis-url={} {flag}", redis.url());
        assert_contains(&sh.stdout(83, &doctor).await, &["FAIL  steps", ADVICE]);
        let c = Console::start(sh, &flag).await;
        assert_contains(&c.get("steps").await, &[ADVICE]);

        let upgrade = c.sh.stdout(0, "schema").await;
        sql.batch_execute(&upgrade).await.unwrap();
        let pending = c.sh.exits(0, &format!("steps ls {flag}")).await;
        assert_contains(&pending.stdout, &[&reference]);
    }
}

fn form(fields: &str, items: &[String]) -> String {
    let mut form = url::form_urlencoded::Serializer::new(fields.to_owned());
    form.extend_pairs(items.iter().map(|i| ("item", i)))
        .finish()
}

/// The unescaped texts between each `start` and the next `end`.
fn between(html: &str, start: &str, end: char) -> Vec<String> {
    let unescape = |rest: &str| {
        let text = rest.split(end).next().unwrap().replace("&quot;", "\"");
        let text = text.replace("&lt;", "<").replace("&gt;", ">");
        text.replace("&amp;", "&")
    };
    html.split(start).skip(1).map(unescape).collect()
}

async fn make_uncertain(f: &mut Fixture, keys: &[impl AsRef<str>]) {
    for key in keys {
        let mut request = strict_claim(key.as_ref(), "a");
        request.holder = format!("{HOSTILE}\u{202e}\n");
        request.operation = request.holder.clone();
        f.call(request).await.claimed();
    }
    f.elapse(secs(31)).await;
}

#[behaviour(claims)]
async fn resolves_only_what_was_displayed(f: &mut Fixture) {
    make_uncertain(f, &["late", "paid", "unpaid"]).await;
    let (c, logs) = (
        Console::start(shell(f.service.grpc), "").await,
        Logs::capture(),
    );
    let mut items = c.items("claims").await;
    items.sort();
    for (fields, problem) in [
        ("action=Forget&reason=+", "enter a reason"),
        ("action=Complete&reason=r&status=99", "enter a status"),
        (
            "action=Complete&reason=r&status=200&body=b",
            "only a status",
        ),
        ("action=Extend&reason=r&time=soon", "enter a time"),
        ("action=Extend&reason=r&time=999d", "Nothing was changed"),
        ("action=Extend&reason=r&time=30d", "Applied to 3 of 3"),
    ] {
        assert_contains(&c.post("apply", fields, &items).await, &[problem]);
    }
    let forget = "action=Forget&reason=outage+7";
    for count in [0, 1001] {
        let page = c
            .post("apply", forget, &vec![EMPTY_ITEM.to_owned(); count])
            .await;
        assert_contains(&page, &["select 1 to 1000"]);
    }
    assert_contains(&c.post("confirm", forget, &items).await, &["Confirm"]);
    f.call(complete("late", "a", b"private")).await;
    let paid = "action=Complete&reason=r&status=201&body=ch%0D%0A42";
    c.post("apply", paid, &items[1..2]).await;
    for _double_click in 0..2 {
        let page = c.post("apply", forget, &items).await;
        assert_contains(&page, &["Applied to 1 of 3", "is now completed"]);
    }
    assert!(logs.count("outage 7") > 0);
    f.call(claim("unpaid", "b")).await.claimed();
    for (key, bytes) in [("late", 7), ("paid", 5)] {
        assert_eq!(f.get_claim(key).await.unwrap().response_bytes, bytes);
        let page = c.get(&format!("claim?name={key}")).await;
        assert!(
            page.contains("Timeline")
                && !page.contains("private")
                && !page.contains(r#"name="action""#)
        );
    }
}

#[behaviour(claims)]
async fn search_agrees_with_the_cli(f: &mut Fixture) {
    let zoe = "sha256:2752b88686847fa5c86f47b94ce652b7b3f22a91c37617d451a4db9afa431450";
    for (key, scope, operation) in [
        ("a", "", "POST /orders/7/pay"),
        ("ab", &format!("utf8-{zoe}"), "POST /orders/8/pay?next=/2"),
        (zoe, "it's", "POST /orders/all/pay"),
    ] {
        f.call(strict_claim(key, "a").scope(scope).operation(operation))
            .await
            .claimed();
    }
    f.elapse(secs(31)).await;
    let c = Console::start(shell(f.service.grpc), "").await;
    for (field, flag, typed, expected) in [
        ("operation", "route", "POST /orders/*/pay", &["a", "ab"][..]),
        ("operation", "route", "/orders/{id}/pay ", &["a", "ab", zoe]),
        ("operation", "route", "/orders/*/pay?next=/2", &["ab"]),
        ("operation", "route", "/orders/*/pay?next=/3", &[]),
        (
            "operation",
            "operation",
            "POST /orders/8/pay?next=/2",
            &["ab"],
        ),
        ("operation", "route", "post /orders/7/pay", &["a"]),
        ("operation", "route", "PUT /orders/*/pay", &[]),
        ("scope", "user", "-", &["a"]),
        ("scope", "user", "zoë", &["ab"]),
        ("key", "key", "a", &["a"]),
        ("key", "key", "\"ab\"", &["ab"]),
        ("key", "key", "zoë", &[zoe]),
    ] {
        let query = String::from_iter(url::form_urlencoded::byte_serialize(typed.as_bytes()));
        let items = c.items(&format!("claims?{field}={query}")).await.concat();
        let listed =
            c.sh.run(&format!("claims ls -o json --{flag}"), &[typed])
                .await;
        for mut keys in [
            between(&items, r#""name":""#, '"'),
            between(&listed.stdout, r#""key":""#, '"'),
        ] {
            keys.sort();
            assert_eq!(keys, expected, "{query}");
        }
    }
    for (code, line, hint) in [
        (0, "ls --operation /orders/*/pay", "2 claims"),
        (0, "ls --operation /orders/8/pay", "1 claims"),
        (0, "reconcile --operation /orders/*/pay -- false", "--route"),
        (0, "reconcile --scope - -- false", "--user"),
        (66, "get ab --tenant other", zoe),
        (66, "get ab -o json", "--key=ab"),
        (66, "resolve ab --forget --yes --reason r", zoe),
        (2, "get zoë", r#"--scope="it's""#),
    ] {
        c.sh.fails(code, &format!("claims {line}"), &[hint]).await;
    }
    let json =
        c.sh.exits(0, "claims get a --call pay -o json")
            .await
            .json();
    let keys = &json["downstreamKeys"];
    let ids = [&json["reference"], &keys[0], &keys[1]].map(|id| id.as_str().unwrap());
    assert_contains(&c.get("claim?name=a&call=pay").await, &ids);
}

#[behaviour(claims)]
async fn pages_list_uncertain_claims_first(f: &mut Fixture) {
    f.call(claim("a", "a")).await;
    make_uncertain(f, &Vec::from_iter((0..120).map(|n| format!("k{n}")))).await;
    let c = Console::start(shell(f.service.grpc), "").await;
    let states = between(&c.all("claims?state=All").await, r#"class="badge "#, '"');
    assert_eq!(
        states,
        [vec!["uncertain"; 120], vec!["lease-over"]].concat()
    );
    assert_eq!(c.items("claims?prefix=k11&scope=-").await.len(), 11);
    for filter in ["operation=x", "tenant=x", "expiring=1", "since=1&until=2"] {
        let pages = c.all(&format!("claims?{filter}")).await;
        assert!(pages.contains("empty") && !pages.contains("<table"));
    }
    assert_contains(&c.get("?patience=30").await, &[">120</strong>", "Peak"]);
}

#[behaviour(locks)]
async fn releases_only_the_displayed_holder(f: &mut Fixture) {
    for (resource, lease) in [("expired", 30), ("moved", 30), ("stuck", 300)] {
        let request = acquire(resource, "a").lock_delay(secs(60));
        f.call(request.lease(secs(lease))).await.acquired();
    }
    let c = Console::start(shell(f.service.grpc), "").await;
    let mut items = c.items("locks?paused=1").await;
    f.call(release("moved", "a")).await.released();
    f.elapse(secs(31)).await;
    f.call(acquire("moved", "b")).await.acquired();
    items.push(r#"{"tenant":"","scope":"","name":"moved","version":"0"}"#.into());
    let page = c
        .post("apply", "action=Force-release&reason=r", &items)
        .await;
    assert_contains(&page, &["Applied to 1 of 4", "no longer has the lock"]);
    assert_eq!(f.get_lock("stuck").await, None);
    assert_contains(&c.all("locks").await, &["holder b", "No holder", "refresh"]);

    let delayed = c.items("lock?name=expired").await;
    let page = c
        .post("apply", "action=Force-release&reason=r", &delayed)
        .await;
    assert_contains(&page, &["Applied to 1 of 1", "Cleared"]);
    assert_eq!(f.get_lock("expired").await, None);
}

#[tokio::test]
async fn groups_routes_and_warns_of_late_holders() {
    let (mut f, sh) = setup().await;
    for key in ["7", "ord_8"] {
        let mut request = strict_claim(key, "a");
        request.operation = format!("/v1/orders/{key}/pay");
        f.call(request).await.claimed();
    }
    f.elapse(HOUR).await;
    f.call(renew_claim("7", "a")).await.renewed();
    f.elapse(HOUR).await;
    let c = Console::start(sh, "").await;
    let items = c.items("claims?operation=/v1/orders/*/pay").await;
    let page = c.post("confirm", "action=Forget", &items).await;
    assert_contains(&page, &["2 claims", "Check first", "Ready"]);
}

#[tokio::test]
async fn hostile_requests_and_names() {
    let (mut f, sh) = setup().await;
    make_uncertain(&mut f, &[HOSTILE]).await;
    let c = Console::start(sh, "").await;
    let items = c.items("claims").await;
    let forget = form("action=Forget&reason=r", &items);
    for (page, flags, status) in [
        ("apply", &["-d", &forget][..], "403"),
        ("apply", &["-d", &forget, "-HOrigin: null"], "403"),
        (
            "apply",
            &["-d", &forget, "-HOrigin: http://127.0.0.1:1"],
            "403",
        ),
        ("apply", &["-Gd", &forget], "404"),
        ("claims", &["-HHost: rebound.example"], "403"),
        ("../guess/claims", &[], "404"),
        ("..", &[], "404"),
    ] {
        let response = c.curl(page, flags).await;
        assert_eq!(&response[9..12], status, "{page} {flags:?}");
        assert_contains(&response, &["default-src 'none'", "no-store"]);
    }
    let (list, confirm) = (
        c.get("claims").await,
        c.post("confirm", "action=Forget&reason=r", &items).await,
    );
    let one = format!("claim?{}", between(&list, "./claim?", '"')[0]);
    for page in [&list, &confirm, &c.get(&one).await, &c.get("").await] {
        assert!(
            page.contains(r"\u{202e}\n") && !page.contains("<img") && !page.contains('\u{202e}')
        );
    }
    let command = between(&confirm, "<pre>claimlock", '<').remove(0);
    let output = run(c.sh.through("sh", &["-c", &format!("$0{command}")], "")).await;
    assert_eq!((output.code, c.sh.exists("hit")), (0, false), "{output:?}");
    assert_eq!(f.get_claim(HOSTILE).await, None);
}

#[tokio::test]
async fn roles_decide_the_buttons() {
    let (mut f, _) = setup().await;
    make_uncertain(&mut f, &["k"]).await;
    f.call(acquire("r", "a").lease(HOUR)).await.acquired();
    for (roles, buttons, message) in [
        (&["admin"][..], [1, 1, 1], "Forget"),
        (&["read", "resolve"], [1, 1, 0], "Forget"),
        (&["read"], [0; 3], "Read-only"),
        (&["claim"], [0; 3], "does not allow"),
    ] {
        let file = CredentialsFile::new(&[credential("c", &["default", "other"], roles)]);
        let server = f.serve(file.settings()).await;
        let sh = shell(server.grpc);
        sh.write("token", token_of("c"));
        let c = Console::start(sh, "--credential-file token").await;
        for (page, count) in ["claims", "claim?tenant=default&name=k", "locks"]
            .into_iter()
            .zip(buttons)
        {
            assert_eq!(c.items(page).await.len(), count, "{roles:?} {page}");
        }
        assert_contains(&c.get("claims").await, &[message]);
    }
}

#[tokio::test]
async fn no_failure_looks_like_an_empty_list() {
    let (mut f, _) = setup().await;
    make_uncertain(&mut f, &Vec::from_iter((0..300).map(|n| format!("k{n}")))).await;
    let (proxy, sh) = proxied(&f);
    let c = Console::start(sh, "--call-timeout 3s").await;
    assert_contains(&c.get("?patience=0").await, &["not finished", " so far"]);
    f.redis.stop_process();
    let page = c.get("").await;
    assert!(
        page.contains("Unknown") && !page.contains("empty"),
        "{page}"
    );
    proxy.set(Mode::Cut).await;
    let page = c.get("locks").await;
    assert_contains(&page, &["502", "unreachable", "refresh"]);
}
