//! `claimlock bench`: what it counts, and how it ends. How fast anything is, is nobody's promise here.

use crate::support::eventually;
use crate::support::metrics::Scrape;
use crate::support::program::{FILE, Program};
use crate::support::redis::RedisServer;
use crate::support::service::{Admin, Coordination, Service, channel, patient};
use crate::support::shell::{Desk, Shell};
use crate::support::terminal::Terminal;
use claimlock::config::Settings;
use claimlock::rpc::proto::{ClaimRequest, ListClaimsRequest, claim_response};
use nix::sys::signal::Signal;
use serde_json::json;
use std::net::SocketAddr;
use tempfile::TempDir;

/// Ends when the count is reached.
const AT_ONCE: &str = "--warm-up 0s --duration 1m -o json";
/// A call each, and calls that share a stream.
const WAYS: [&str; 2] = ["", "--pipeline"];

/// Has time for the store: a call that fails is counted, and not made again.
async fn desk() -> Desk {
    let redis = RedisServer::start().await;
    let settings = Settings {
        // A benchmark cannot resume a call, so it must outlast this.
        max_stream_duration: Some(std::time::Duration::from_secs(1)),
        ..patient()
    };
    let service = Service::with(&redis, settings).await;
    Desk {
        shell: Shell::new(service.grpc),
        redis,
        service,
    }
}

async fn runs(shell: &Shell, line: &str) -> serde_json::Value {
    let ran = shell.run(&format!("bench {line}"), &[]).await;
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""), "{ran:?}");
    ran.json()
}

#[tokio::test]
async fn every_claim_that_is_counted_was_made_and_completed() {
    let desk = desk().await;
    for (way, name) in WAYS.into_iter().zip(["unary", "stream"]) {
        let line =
            format!("claim --complete {way} --name {name} --in-flight 8 --count 50 {AT_ONCE}");
        let counted = runs(&desk.shell, &line).await;
        assert_eq!(
            (&counted["counted"], &counted["done"], &counted["failed"]),
            (&json!("pairs"), &json!(50), &json!(0))
        );
        for call in ["claim", "complete"] {
            let times = &counted["calls"][call];
            assert_eq!(times["answers"], 50);
            let p50 = times["p50Us"].as_u64().expect("a number");
            let p999 = times["p999Us"].as_u64().expect("a number");
            assert!(0 < p50 && p50 <= p999, "{times}");
        }
        let mut client = desk.service.coordination().await;
        for number in 0..50 {
            let outcome = claims(&mut client, &format!("{name}-{number:015}")).await;
            assert!(
                matches!(outcome, claim_response::Outcome::Replay(_)),
                "{outcome:?}"
            );
        }
        let outcome = claims(&mut client, &format!("{name}-{:015}", 50)).await;
        assert!(
            matches!(outcome, claim_response::Outcome::Claimed(_)),
            "{outcome:?}"
        );

        let replay = format!("claim --replay --prepared {way} --name {name} --keys 50 --count 120");
        let counted = runs(&desk.shell, &format!("{replay} {AT_ONCE}")).await;
        assert_eq!(
            (&counted["counted"], &counted["done"]),
            (&json!("replays"), &json!(120))
        );
    }
}

#[tokio::test]
async fn calls_of_a_pipeline_share_one_stream_on_each_connection() {
    let desk = desk().await;
    let line = "claim --complete --pipeline --in-flight 31 --connections 3 --count 500";
    let counted = runs(&desk.shell, &format!("{line} {AT_ONCE}")).await;
    assert_eq!(counted["done"], 500);
    eventually("the streams to end", async || {
        let scrape = Scrape::of(&desk.service).await;
        let calls = scrape.names().into_iter().filter(|name| {
            name.starts_with("grpc_server_handled_total{") && name.contains("CoordinationService")
        });
        let calls: Vec<_> = calls.filter(|name| scrape.value(name) > 0.0).collect();
        let [streams] = calls[..] else {
            assert!(calls.is_empty(), "{calls:?}");
            return None;
        };
        assert!(streams.contains("grpc_method=\"Pipeline\""), "{streams}");
        (scrape.value(streams) == 3.0).then_some(())
    })
    .await;
}

async fn claims(client: &mut Coordination, key: &str) -> claim_response::Outcome {
    let request = ClaimRequest {
        scope: "bench".to_owned(),
        key: key.to_owned(),
        operation: "POST /v1/charges".to_owned(),
        ..Default::default()
    };
    let answer = client.claim(request).await.expect("the service answers");
    answer.into_inner().outcome.expect("there is one")
}

#[tokio::test]
async fn keys_to_replay_are_made_first_and_what_is_not_replayed_fails() {
    let desk = desk().await;
    for (way, name) in WAYS.into_iter().zip(["nobody-made-them", "nor-these"]) {
        let line = format!("claim --replay {way} --keys 20 --count 30 {AT_ONCE}");
        assert_eq!(runs(&desk.shell, &line).await["done"], 30);

        let line = format!("claim --replay --prepared {way} --name {name} --keys 5 --count 5");
        let line = format!("bench {line} {AT_ONCE}");
        let ran = desk.shell.run(&line, &[]).await;
        assert_eq!(ran.code, 83, "{ran:?}");
        let counted = ran.json();
        assert_eq!(
            (&counted["done"], &counted["failed"]),
            (&json!(0), &json!(5))
        );
        let error = &counted["errors"][0];
        assert_eq!(
            (&error["code"], &error["count"]),
            (&json!("UNEXPECTED claimed"), &json!(5))
        );
    }
}

#[tokio::test]
async fn a_rate_begins_as_many_as_it_says_however_long_they_take() {
    let desk = desk().await;
    for way in WAYS {
        let line = format!("claim --rate 100 {way} --in-flight 2");
        let line = format!("{line} --warm-up 100ms --duration 500ms -o json");
        let counted = runs(&desk.shell, &line).await;
        assert_eq!(counted["done"], 50);
    }
}

#[tokio::test]
async fn locks_go_round_and_are_free_afterwards() {
    let desk = desk().await;
    for way in WAYS {
        for (flags, what) in [("", "pairs"), ("--contended 5", "hand-overs")] {
            let line = format!("lock {way} {flags} --count 40 {AT_ONCE}");
            let counted = runs(&desk.shell, &line).await;
            assert_eq!(
                (&counted["counted"], &counted["done"]),
                (&json!(what), &json!(40))
            );
            assert_eq!(counted["calls"]["release"]["answers"], 40);
            let is_contended = what == "hand-overs";
            assert_eq!(counted["overtaken"].is_u64(), is_contended);
            assert_eq!(counted["spread"].as_f64() >= Some(1.0), is_contended);
        }
    }
    let line = "keepalive --locks 20 --lease 6s --duration 5s -o json";
    let counted = runs(&desk.shell, line).await;
    assert_eq!(
        (&counted["locks"], &counted["failed"]),
        (&json!(20), &json!(0))
    );
    // Every one once in two seconds.
    let renewals = counted["done"].as_u64().expect("a number");
    assert!((21..=50).contains(&renewals), "{counted}");
    let held = desk.shell.run("locks ls", &[]).await;
    assert_eq!((held.code, held.stdout.as_str()), (0, ""), "{held:?}");
}

#[tokio::test]
async fn a_terminal_shows_how_far_it_has_come() {
    let desk = desk().await;
    let folder = TempDir::new().expect("a temporary folder");
    let mut terminal = Terminal::open(folder.path(), "terminal", desk.service.grpc).await;
    let line = "bench claim --in-flight 2 --rate 20 --warm-up 0s --duration 10m";
    terminal.types(&format!("TERM=xterm {FILE} {line}\n")).await;
    eventually("a line that says it", async || {
        let (shown, _) = terminal.shown();
        let (done, left) = shown.trim().split_once("; ")?;
        let has_begun = !done.contains(" 0 claims, ") && done.contains(" claims, ");
        (has_begun && done.ends_with("/s") && left.ends_with(" s left")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn stress_all_wait_at_once_for_locks_that_nobody_releases_and_leave_nothing() {
    let desk = desk().await;
    // Both ways at the same time, as each takes as long as is waited.
    let going = WAYS.map(|way| {
        let line = format!("bench wait {way} --locks 7 --waiters 40 --duration 6s -o json");
        desk.shell.start(&line, &[])
    });
    eventually("all of them to wait", async || {
        let waiting = Scrape::of(&desk.service).await.value("claimlock_waiters");
        (waiting == 80.0).then_some(())
    })
    .await;
    for going in going {
        let ran = going.ends().await;
        assert_eq!(ran.code, 0, "{ran:?}");
        let counted = ran.json();
        assert_eq!(
            (&counted["done"], &counted["locks"]),
            (&json!(40), &json!(7))
        );
        let waited = counted["calls"]["acquire"]["p50Us"].as_u64();
        assert!(waited >= Some(5_990_000), "{counted}");
    }
    let held = desk.shell.run("locks ls", &[]).await;
    assert_eq!((held.code, held.stdout.as_str()), (0, ""), "{held:?}");
}

/// Waits until a load is under way whose claims have this name.
async fn is_under_way(grpc: SocketAddr, name: &str) {
    let mut admin = Admin::new(channel(grpc).await);
    eventually("the first claims", async || {
        let request = ListClaimsRequest {
            key_prefix: name.to_owned(),
            ..Default::default()
        };
        let page = admin.list_claims(request).await.ok()?.into_inner();
        (!page.claims.is_empty()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn stress_a_service_that_goes_away_is_seen_in_the_answer_and_in_the_exit_code() {
    let redis = RedisServer::start().await;
    let mut program = Program::serve(&redis.url(), &[]).await;
    program.is_ready().await;
    let shell = Shell::new(program.grpc);
    // So long that the service ends before any of them does.
    let line = "bench claim --in-flight 4 --warm-up 0s --duration 6s";
    let going = shell.start(&format!("{line} --name table"), &[]);
    let counting = ["--name unary", "--name stream --pipeline"];
    let counting = counting.map(|flags| shell.start(&format!("{line} {flags} -o json"), &[]));
    for name in ["table", "unary", "stream"] {
        is_under_way(program.grpc, name).await;
    }
    program.signal(Signal::SIGKILL);
    program.ends().await;

    for counting in counting {
        let ran = counting.ends().await;
        assert_eq!(ran.code, 83, "{ran:?}");
        let counted = ran.json();
        let errors = counted["errors"].as_array().expect("a list");
        let errors = errors.iter().map(|error| {
            assert_eq!(error["code"], "UNAVAILABLE", "{error}");
            error["count"].as_u64().expect("a number")
        });
        assert_eq!(Some(errors.sum()), counted["failed"].as_u64());
    }
    let ran = going.ends().await;
    assert_eq!(ran.code, 83, "{ran:?}");
    assert!(ran.stdout.contains("UNAVAILABLE"), "{ran:?}");

    let ran = shell.run("bench lock --call-timeout 100ms", &[]).await;
    assert_eq!((ran.code, ran.stdout.as_str()), (69, ""), "{ran:?}");
}

#[tokio::test]
async fn ctrl_c_ends_it_with_what_there_is() {
    let desk = desk().await;
    for (way, name) in WAYS.into_iter().zip(["unary", "stream"]) {
        let line = format!("bench claim {way} --name {name} --in-flight 3 --duration 1h");
        let line = format!("{line} --warm-up 0s -o json");
        let going = desk.shell.start(&line, &[]);
        is_under_way(desk.service.grpc, name).await;
        going.signal(Signal::SIGINT);
        let ran = going.ends().await;
        assert_eq!(ran.code, 130, "{ran:?}");
        let counted = ran.json();
        assert!(counted["done"].as_u64() > Some(0), "{counted}");
        assert_eq!(counted["calls"]["claim"]["answers"], counted["done"]);
        assert_eq!(counted["failed"], 0, "{counted}");
    }
}
