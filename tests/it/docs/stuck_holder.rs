//! A job hangs in a claim inside a lock. An operator is paged, and ends both as the runbook says.

use crate::support::builders::secs;
use crate::support::credentials::{CredentialsFile, credential, token_of};
use crate::support::metrics::{OLDEST_CLAIM, STALLED_LOCK, Scrape};
use crate::support::pages::{page, repository};
use crate::support::service::Service;
use crate::support::shell::{Shell, assert_contains, run};
use crate::support::{BOUND, Backend, Stores};
use claimlock_client::{Acquisition, Attempt, Client, Lock, Policy, Request, Settings};
use serde_json::json;
use std::future::pending;

/// A client's settings, with which `doctor` checks no store.
const CONFIG: &str = "operator/claimlock.toml";
const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

fn connect(service: &Service) -> Client {
    let settings = Settings {
        endpoint: format!("http://{}", service.grpc),
        tenant: "default".to_owned(),
        credential: Some(token_of("all")),
        traceparent: Some(format!("00-{TRACE}-b7ad6b7169203331-01")),
        ..Settings::default()
    };
    Client::new(settings).unwrap()
}

/// Evaluates the shipped rules on a scrape, in which each second counts as an hour.
async fn assert_pages(sh: &Shell, service: &Service, expected: [&str; 2]) {
    let scrape = Scrape::of(service).await;
    let series = [STALLED_LOCK, OLDEST_CLAIM].map(|name| {
        let values = format!("{}x10", scrape.value(name) * 3600.0);
        json!({"series": format!("{name}{{job='claimlock'}}"), "values": values})
    });
    let samples = expected.iter().filter(|name| !name.is_empty());
    let samples = samples.map(|it| json!({"labels": format!("{{alertname='{it}'}}"), "value": 1}));
    let test = json!({
        "rule_files": [repository().join("deploy/observability/alerts.yaml")],
        "tests": [{"interval": "1m", "input_series": series, "promql_expr_test": [{
            "expr": "sum by (alertname) (ALERTS{alertname=~'.*Stuck', alertstate='firing'})",
            "eval_time": "10m",
            "exp_samples": Vec::from_iter(samples),
        }]}],
    });
    sh.write("test.json", test.to_string());
    let mut promtool = sh.program("promtool");
    promtool.args(["test", "rules", "test.json"]);
    let output = run(promtool).await;
    assert_eq!(output.code, 0, "{output:?}");
}

async fn as_operator(sh: &Shell, line: &str) -> String {
    let mut command = sh.command(line, &[]);
    command.env("CLAIMLOCK_CREDENTIAL", token_of("all"));
    command.env("CLAIMLOCK_TENANT", "default");
    let output = run(command).await;
    assert_eq!(output.code, 0, "{line}: {output:?}");
    output.stdout
}

/// Runs an alert's commands for this grant, and returns their output.
async fn follow_runbook(sh: &Shell, alert: &str, fencing_token: i64) -> String {
    let runbook = page("runbook.md");
    let (_, section) = runbook.split_once(&format!("\n## {alert}\n")).unwrap();
    let lines = section.lines().take_while(|line| *line != "```");
    let mut output = String::new();
    for line in lines.filter_map(|line| line.strip_prefix("claimlock ")) {
        let line = line.replace("1767225600000000", &fencing_token.to_string());
        let line = line.replace("--reason", "--yes --reason");
        output += &as_operator(sh, &line.replace("15m", "1s")).await;
    }
    output
}

#[tokio::test]
#[ignore = "make test-rest"]
async fn promtool_pages_and_the_runbook_ends_a_hung_job() {
    let credentials =
        CredentialsFile::new(&[credential("all", &["*"], &["claim", "lock", "admin"])]);
    let stores = Stores::start(Backend::Redis).await;
    // The control starts first, so it has run a check whenever the other instance has.
    let healthy = stores.serve(credentials.settings()).await;
    let service = stores.serve(credentials.settings()).await;
    let sh = Shell::new(service.grpc);
    std::fs::create_dir(sh.path("operator")).unwrap();
    let config = format!("client.endpoint = 'http://{}'", service.grpc);
    sh.write(CONFIG, config);
    for _ in 0..2 {
        let clients = [(); 3].map(|()| connect(&healthy));
        tokio::spawn(async move {
            let election = Lock::new("leader");
            let standby = Lock::new("primary").standby(true).wait(BOUND * 10);
            let throttle = Lock::new("throttle").fixed_lease(secs(600));
            let throttle = throttle.wait(BOUND * 10);
            tokio::join!(
                clients[0].lead(&election, |_| pending::<Result<(), String>>()),
                clients[1].with_lock(&standby, async |_| pending::<()>().await),
                clients[2].with_lock(&throttle, async |_| pending::<()>().await),
            )
        });
    }
    Scrape::wait_for(&healthy, "claimlock_waiters", 3).await;

    let job = connect(&service);
    let lock = |holder| Lock::new("nightly-report").holder(holder).wait(BOUND * 10);
    let Ok(Acquisition::Acquired(held)) = job.acquire(&lock("hung")).await else {
        panic!("the lock is free");
    };
    let request = Request::new("order-1001").on_lease_over(Policy::MarkUncertain);
    let Ok(Attempt::Claimed(claim)) = job.begin(&request).await else {
        panic!("the key is new");
    };
    let waiters = ["second", "third"].map(|holder| {
        let (client, lock) = (connect(&service), lock(holder));
        tokio::spawn(async move { client.with_lock(&lock, async |it| it.fencing_token()).await })
    });
    Scrape::wait_for(&service, "claimlock_waiters", 2).await;
    Scrape::nonzero(&service, OLDEST_CLAIM).await;
    Scrape::nonzero(&service, STALLED_LOCK).await;
    assert_pages(&sh, &service, ["ClaimlockClaimStuck", "ClaimlockLockStuck"]).await;
    assert_pages(&sh, &healthy, [""; 2]).await;

    let anonymous = sh.run("doctor --stuck-after 1s --config", &[CONFIG]);
    let anonymous = anonymous.await.stdout;
    assert_contains(&anonymous, &["warn  stuck lock", "warn  stuck claim"]);
    assert!(!anonymous.contains("nightly") && !anonymous.contains("order"));
    let output = follow_runbook(&sh, "ClaimlockClaimStuck", claim.fencing_token()).await;
    let names = ["\"order-1001\"", "\"hung\"", "\"second\"", "\"third\""];
    assert_contains(&output, &names);
    assert_contains(&output, &[TRACE]);
    assert!(waiters.iter().all(|waiter| !waiter.is_finished()));
    let output = follow_runbook(&sh, "ClaimlockLockStuck", held.fencing_token()).await;
    assert_contains(&output, &[TRACE]);

    let ended = async {
        tokio::join!(claim.lost(), held.lost());
        for waiter in waiters {
            assert!(waiter.await.unwrap().unwrap() > held.fencing_token());
        }
    };
    tokio::time::timeout(BOUND, ended).await.unwrap();
    Scrape::wait_for(&service, OLDEST_CLAIM, 0).await;
    Scrape::wait_for(&service, STALLED_LOCK, 0).await;
}
