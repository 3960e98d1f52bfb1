//! What `claimlock bench` counts, and how it exits. Nothing here asserts a speed.

use super::*;
use crate::support::metrics::Scrape;
use crate::support::program::Program;
use crate::support::service::{Admin, channel, patient};
use crate::support::terminal::Terminal;
use claimlock::testing::Config;
use serde_json::{Value, json};

/// Runs until `--count` is reached.
const UNTIL_COUNT: &str = "--warm-up 0s --duration 1m";
/// Each transport's name and flag.
const MODES: [(&str, &str); 2] = [("unary", ""), ("stream", "--pipeline")];

async fn setup() -> (Fixture, Shell) {
    let settings = Config {
        // A benchmark cannot resume a call, so its streams must be exempt from this.
        max_stream_duration: Some(Duration::from_secs(1)),
        ..patient()
    };
    let f = Fixture::with(Backend::Redis, settings).await;
    let sh = Shell::new(f.service.grpc);
    (f, sh)
}

/// Runs a benchmark, and asserts some fields of its report.
async fn bench(sh: &Shell, line: &str, expected: Value) -> Value {
    let stdout = sh.stdout(0, &format!("bench {line} -o json")).await;
    let report: Value = serde_json::from_str(&stdout).unwrap();
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(&report[field], value, "{field} in {report}");
    }
    report
}

#[tokio::test]
async fn counted_claims_are_completed() {
    let (f, sh) = setup().await;
    for (name, mode) in MODES {
        let common = format!("claim {mode} --name {name} {UNTIL_COUNT}");
        let line = format!("{common} --complete --in-flight 8 --count 20");
        let expected = json!({"counted": "pairs", "done": 20, "failed": 0});
        let report = bench(&sh, &line, expected).await;
        for call in ["claim", "complete"].map(|call| &report["calls"][call]) {
            assert_eq!(call["answers"], 20);
            let [p50, p999] = ["p50Us", "p999Us"].map(|field| call[field].as_u64().unwrap());
            assert!(0 < p50 && p50 <= p999, "{call}");
        }
        let request = |number: u32| ClaimRequest {
            scope: "bench".to_owned(),
            ..claim(&format!("{name}-{number:015}"), "a")
        };
        for number in 0..20 {
            f.call(request(number)).await.replay();
        }
        f.call(request(20)).await.claimed();

        let line = format!("{common} --replay --prepared --keys 20 --count 50");
        bench(&sh, &line, json!({"counted": "replays", "done": 50})).await;
    }
}

#[tokio::test]
async fn one_pipeline_per_connection() {
    let (f, sh) = setup().await;
    let line = "claim --complete --pipeline --in-flight 31 --connections 3 --count 500";
    bench(&sh, &format!("{line} {UNTIL_COUNT}"), json!({"done": 500})).await;
    eventually("the streams to end", async || {
        let scrape = Scrape::of(&f.service).await;
        let mut calls = scrape.names();
        calls.retain(|name| name.starts_with("grpc_server_handled_total{"));
        calls.retain(|name| name.contains("CoordinationService") && scrape.value(name) > 0.0);
        assert!(calls.len() <= 1, "{calls:?}");
        assert_contains(calls.first()?, &["grpc_method=\"Pipeline\""]);
        (scrape.value(calls[0]) == 3.0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn replay_needs_prepared_keys() {
    let (_f, sh) = setup().await;
    for (name, mode) in MODES {
        let common = format!("claim --replay {mode} --keys 5 {UNTIL_COUNT}");
        bench(&sh, &format!("{common} --count 9"), json!({"done": 9})).await;

        let line = format!("bench {common} --prepared --name {name} --count 5 -o json");
        let report = sh.exits(83, &line).await.json();
        assert_eq!([&report["done"], &report["failed"]], [0, 5]);
        assert_eq!(report["errors"][0]["code"], "UNEXPECTED claimed");
        assert_eq!(report["errors"][0]["count"], 5);
    }
}

#[tokio::test]
async fn rate_is_open_loop() {
    let (_f, sh) = setup().await;
    for (_, mode) in MODES {
        let flags = "--rate 100 --in-flight 2 --warm-up 100ms --duration 500ms";
        bench(&sh, &format!("claim {mode} {flags}"), json!({"done": 50})).await;
    }
}

#[tokio::test]
async fn locks() {
    let (_f, sh) = setup().await;
    for (_, mode) in MODES {
        for (flags, unit) in [("", "pairs"), ("--contended 5", "hand-overs")] {
            let line = format!("lock {mode} {flags} --count 40 {UNTIL_COUNT}");
            let report = bench(&sh, &line, json!({"counted": unit, "done": 40})).await;
            assert_eq!(report["calls"]["release"]["answers"], 40);
            let is_contended = !flags.is_empty();
            assert_eq!(report["overtaken"].is_u64(), is_contended);
            assert_eq!(report["spread"].as_f64() >= Some(1.0), is_contended);
        }
    }
    sh.fails(0, "locks ls", &[]).await;
}

#[tokio::test]
async fn keepalive() {
    let (_f, sh) = setup().await;
    let line = "keepalive --locks 20 --lease 6s --duration 5s";
    let report = bench(&sh, line, json!({"locks": 20, "failed": 0})).await;
    // Each lock is renewed every two seconds.
    let renewals = report["done"].as_u64().unwrap();
    assert!((21..=50).contains(&renewals), "{report}");
    sh.fails(0, "locks ls", &[]).await;
}

#[tokio::test]
async fn progress_on_a_tty() {
    let (f, sh) = setup().await;
    let mut terminal = Terminal::open(&sh.path(""), "terminal", f.service.grpc).await;
    let line = "bench claim --in-flight 2 --rate 20 --warm-up 0s --duration 10m";
    terminal
        .type_lines(&format!("TERM=xterm {FILE} {line}\n"))
        .await;
    eventually("a progress line", async || {
        let (output, _) = terminal.output();
        let (done, left) = output.trim().split_once("; ")?;
        let has_begun = !done.contains(" 0 claims, ") && done.contains(" claims, ");
        (has_begun && done.ends_with("/s") && left.ends_with(" s left")).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_waiters() {
    let (f, sh) = setup().await;
    let line = "bench wait --locks 7 --waiters 40 --duration 6s -o json";
    let processes = MODES.map(|(_, mode)| sh.start(&format!("{line} {mode}"), &[]));
    Scrape::wait_for(&f.service, "claimlock_waiters", 80).await;
    for process in processes {
        let report = process.exits(0).await.json();
        assert_eq!([&report["done"], &report["locks"]], [40, 7]);
        let waited = report["calls"]["acquire"]["p50Us"].as_u64();
        assert!(waited >= Some(5_990_000), "{report}");
    }
    sh.fails(0, "locks ls", &[]).await;
}

/// Waits for the first claim of the benchmark with this name.
async fn wait_for_load(grpc: SocketAddr, name: &str) {
    let mut admin = Admin::new(channel(grpc).await);
    let request = ListClaimsRequest {
        key_prefix: name.to_owned(),
        ..Default::default()
    };
    eventually("the first claim", async || {
        let page = admin.list_claims(request.clone()).await.ok()?;
        page.into_inner().claims.pop()
    })
    .await;
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_server_crash_is_reported() {
    let stores = crate::support::Stores::start(Backend::Redis).await;
    let mut server = Program::ready(&stores.redis.url(), &[]).await;
    let sh = Shell::new(server.grpc);
    let line = "bench claim --in-flight 4 --warm-up 0s --duration 6s";
    let table = sh.start(line, &["--name", "table"]);
    let start = |(name, mode)| sh.start(&format!("{line} --name {name} {mode} -o json"), &[]);
    let processes = MODES.map(start);
    for name in ["table", "unary", "stream"] {
        wait_for_load(server.grpc, name).await;
    }
    server.signal(Signal::SIGKILL);
    server.wait().await;

    for process in processes {
        let report = process.exits(83).await.json();
        let counts = report["errors"].as_array().unwrap().iter().map(|error| {
            assert_eq!(error["code"], "UNAVAILABLE", "{error}");
            error["count"].as_u64().unwrap()
        });
        assert_eq!(Some(counts.sum()), report["failed"].as_u64());
    }
    assert_contains(&table.exits(83).await.stdout, &["UNAVAILABLE"]);
    sh.fails(69, "bench lock --call-timeout 100ms", &[]).await;
}

#[tokio::test]
async fn sigint_prints_a_partial_report() {
    let (f, sh) = setup().await;
    let line = "bench claim --in-flight 3 --duration 1h --warm-up 0s -o json";
    for (name, mode) in MODES {
        let process = sh.start(&format!("{line} {mode} --name {name}"), &[]);
        wait_for_load(f.service.grpc, name).await;
        process.signal(Signal::SIGINT);
        let report = process.exits(130).await.json();
        assert!(report["done"].as_u64() > Some(0), "{report}");
        assert_eq!(report["calls"]["claim"]["answers"], report["done"]);
        assert_eq!(report["failed"], 0, "{report}");
    }
}
