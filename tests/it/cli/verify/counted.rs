//! Endpoints whose responses hide how often they run. The path lists their traits.

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, StatusCode, Uri};
use std::io::{Read as _, Write as _};
use std::{collections::HashMap, fs::File, sync::Arc, time::Duration};
use tokio::{sync::Mutex, time::sleep};

use super::results::*;
use super::{App, JSON, USERS};
use crate::support::shell::{RunOutput, Shell, assert_contains};

const COUNT: &str = "printf ' %s \r\n\n' $(wc -l < runs)";
/// `verify` detects overlap by timing, so this must outlast a stall.
const WORK: Duration = Duration::from_secs(2);
/// The results of a correct endpoint, whose executions are counted.
const CORRECT: Results = &[
    ("replay", PASS),
    ("concurrent", PASS),
    ("other-user", PASS),
    ("anonymous", SKIPPED),
    ("different-body", SKIPPED),
    ("disconnect", PASS),
];

struct Shop {
    runs: File,
    opened_at: u64,
    worker: Mutex<()>,
    charges: Mutex<HashMap<String, Arc<Mutex<Option<usize>>>>>,
}

async fn charge(shop: Arc<Shop>, uri: Uri, headers: HeaderMap) -> Response {
    let is = |name| uri.path()[1..].split(',').any(|it| it == name);
    let _worker = if is("serial") {
        Some(shop.worker.lock().await)
    } else {
        None
    };
    let work = async || {
        let mut runs = shop.runs.try_clone().unwrap();
        if is("background") {
            tokio::spawn(async move {
                sleep(WORK + WORK / 4).await;
                writeln!(runs).unwrap();
            });
        } else {
            writeln!(runs).unwrap();
        }
        sleep(WORK).await;
    };
    let base = if is("short-ids") { 0 } else { 10_000_000 };
    let (first_id, at, nonce) = (base + 1, shop.opened_at, rand::random::<u32>());
    if is("snowflake") {
        return format!(r#"{{"charge":179000000{nonce:010}}}"#).into_response();
    } else if is("same-order") {
        return format!(r#"{{"id":7,"charge":"ch_{nonce}"}}"#).into_response();
    } else if !headers.contains_key("cookie") && is("anon-login") {
        return "Please log in".into_response();
    } else if !headers.contains_key("cookie") {
        let body = format!(r#"{{"original":{{"charge":{first_id}}}}}"#);
        return (StatusCode::CONFLICT, body).into_response();
    }
    let user = headers.get("cookie").filter(|_| !is("shared"));
    let slot = format!("{:?}{user:?}", headers["x-key"]);
    let slot = shop.charges.lock().await.entry(slot).or_default().clone();
    let is_loser = slot.try_lock().is_err();
    if is_loser && is("racy") {
        work().await;
    }
    if is_loser && is("refuses") {
        return StatusCode::CONFLICT.into_response();
    } else if is_loser && is("placeholder") {
        return "{}".into_response();
    }
    let mut stored = slot.lock().await;
    let is_replay = stored.is_some();
    if !is_replay || is("reruns") {
        work().await;
    }
    let number = *stored.get_or_insert(shop.charges.lock().await.len());
    let id = base + number;
    // The third charge is the other user's, and the fourth is interrupted.
    let body = match number {
        _ if is("no-id") => r#"{"ok":true}"#.to_owned(),
        3 if is("late-leak") => format!(r#"{{"charge":{first_id},"user":"bob"}}"#),
        4 if is("lost") => "{}".to_owned(),
        _ => format!(r#"{{"charge":{id},"at":{at}}}"#),
    };
    match is_replay {
        _ if is("constant") => StatusCode::NO_CONTENT.into_response(),
        true if is("marked") => ([("idempotency-replayed", "true")], body).into_response(),
        true if is("reorders") => format!(r#"{{"at": {at}, "charge": {id}}}"#).into_response(),
        true if is("restamps") => body.replace('}', ".5}").into_response(),
        _ if is_replay && is("gzip") || is("compressed") => {
            // Without padding, gzip may store so short a body as it is.
            let body = format!("{body:200}");
            let mut encoder = flate2::read::GzEncoder::new(body.as_bytes(), <_>::default());
            let mut bytes = Vec::new();
            encoder.read_to_end(&mut bytes).unwrap();
            ([("content-encoding", "gzip")], bytes).into_response()
        }
        false if is("created") => (StatusCode::CREATED, body).into_response(),
        _ => body.into_response(),
    }
}

#[tokio::test]
async fn strict_verdicts() {
    // A row has the shop's traits, the count command, the differences from CORRECT, the exit code and part of the report.
    #[rustfmt::skip]
    let cases: [(&str, &str, Results, _, &str); _] = [
        ("refuses", COUNT, &[], 0, r#""counted_executions":4"#),
        ("waits", "grep -c '' runs", &[], 0, ""),
        ("constant", COUNT, &[], 0, ""),
        ("background", COUNT, &[], 0, ""),
        ("serial", COUNT, &[("concurrent", NOT_PROVEN)], 84, "workers"),
        ("racy,marked", "", &[("replay", NOT_PROVEN), ("concurrent", NOT_PROVEN), ("disconnect", NOT_PROVEN)], 84, "--count-command"),
        ("racy,marked", COUNT, &[("concurrent", FAIL), ("disconnect", INCONCLUSIVE)], 83, "4 instead of 1"),
        ("racy,refuses", COUNT, &[("concurrent", FAIL), ("disconnect", INCONCLUSIVE)], 83, "4 instead of 1"),
        ("racy,background", COUNT, &[("concurrent", FAIL), ("disconnect", INCONCLUSIVE)], 83, ""),
        ("reruns,constant", COUNT, NOT_REPLAYED, 83, "2 instead of 1"),
        ("shared,constant", COUNT, &[("other-user", FAIL)], 83, ""),
        ("shared,reorders", "", &[("replay", FAIL), ("concurrent", NOT_PROVEN), ("other-user", FAIL), ("disconnect", INCONCLUSIVE)], 83, "formatting"),
        ("shared,created", "", &[("replay", FAIL), ("concurrent", NOT_PROVEN), ("other-user", FAIL), ("disconnect", INCONCLUSIVE)], 83, "201"),
        ("shared,gzip", "", &[("replay", FAIL), ("concurrent", NOT_PROVEN), ("other-user", FAIL), ("disconnect", INCONCLUSIVE)], 83, "Content-Encoding"),
        ("shared,restamps", "", &[("replay", FAIL), ("concurrent", NOT_PROVEN), ("other-user", FAIL), ("disconnect", INCONCLUSIVE)], 83, "body"),
        ("restamps", COUNT, &[("replay", FAIL)], 83, "body"),
        ("late-leak,marked", COUNT, &[("other-user", NOT_PROVEN)], 84, "first user's"),
        ("late-leak,short-ids", COUNT, &[("other-user", NOT_PROVEN)], 84, "first user's"),
        ("late-leak,compressed", "", &[("replay", NOT_PROVEN), ("concurrent", NOT_PROVEN), ("other-user", INCONCLUSIVE), ("disconnect", INCONCLUSIVE)], 84, "may be a leak"),
        ("anon-leak,marked", COUNT, &[("anonymous", NOT_PROVEN)], 84, "first user's"),
        ("anon-leak,short-ids", COUNT, &[("anonymous", NOT_PROVEN)], 84, "first user's"),
        ("anon-login,no-id", COUNT, &[("anonymous", PASS)], 0, ""),
        ("lost", COUNT, &[("disconnect", FAIL)], 83, "result's ID"),
        ("lost,marked", "", &[("replay", NOT_PROVEN), ("concurrent", NOT_PROVEN), ("disconnect", FAIL)], 83, "result's ID"),
        ("placeholder,marked", COUNT, &[("concurrent", FAIL), ("disconnect", INCONCLUSIVE)], 83, "different results"),
        ("snowflake", "", NOT_REPLAYED, 83, "run twice"),
        ("same-order", "", NOT_REPLAYED, 83, "run twice"),
        ("marked", "echo 7", &[("replay", NOT_PROVEN), ("concurrent", NOT_PROVEN), ("disconnect", NOT_PROVEN), ("count", INCONCLUSIVE)], 84, "0 instead of 1"),
        ("marked", "cat runs runs | wc -l", &[("replay", NOT_PROVEN), ("concurrent", NOT_PROVEN), ("disconnect", NOT_PROVEN), ("count", INCONCLUSIVE)], 84, "2 for one request"),
        ("marked", "test ! -s runs && echo 0", &[("replay", NOT_PROVEN), ("concurrent", NOT_PROVEN), ("disconnect", NOT_PROVEN), ("count", INCONCLUSIVE)], 84, "failed"),
    ];
    let cases = cases.map(async |(traits, count, differences, code, text)| {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let sh = Shell::new(address);
        let shop = Arc::new(Shop {
            runs: File::create(sh.path("runs")).unwrap(),
            #[expect(clippy::disallowed_methods, reason = "responses use wall-clock time")]
            opened_at: std::time::UNIX_EPOCH.elapsed().unwrap().as_secs(),
            worker: Mutex::default(),
            charges: Mutex::default(),
        });
        // Spawned, so that it survives a disconnect.
        let handler = async |State(shop), uri, headers| {
            tokio::spawn(charge(shop, uri, headers)).await.unwrap()
        };
        let router = axum::Router::new().fallback(handler).with_state(shop);
        tokio::spawn(axum::serve(listener, router).into_future());
        let line = format!(
            "verify http://{address}/{traits} {USERS} -y -o json --strict --key-header X-Key \
            --skip different-body --timeout 10s"
        );
        let mut verify = sh.command(&line, &[]);
        verify.args((!traits.contains("anon-")).then_some("--skip=anonymous"));
        verify.args((!count.is_empty()).then(|| format!("--count-command={count}")));
        let output = RunOutput::from(verify.output().await.unwrap());
        assert_results(&output, CORRECT, differences, traits);
        assert_eq!(output.code, code, "{traits}: {output:?}");
        assert_contains(&output.stdout, &[text]);
    });
    futures_util::future::join_all(cases).await;
}

#[tokio::test]
async fn bad_count_sends_nothing() {
    let (app, address) = App::start().await;
    for (command, timeout, cause) in [
        ("echo 1; exit 3", "30s", "status: 3"),
        ("true", "30s", "number"),
        ("echo 1 2", "30s", "number"),
        ("echo >> runs; wc -l < runs", "30s", "traffic"),
        ("sleep 100 | cat", "100ms", "timed out"),
    ] {
        let line = format!("verify http://{address} {JSON} -y --timeout {timeout} --count-command");
        let output = Shell::new(address).run(&line, &[command]).await;
        output.assert_error(2, &["--count-command", cause]);
    }
    assert!(app.borrow().bodies.is_empty());
}
