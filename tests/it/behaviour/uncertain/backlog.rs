//! Uncertain claims are reported without a retry.

use super::*;
use crate::support::logs::Logs;
use crate::support::metrics::Scrape;
use crate::support::postgres::connect;
use crate::support::service::one_by_one;
use futures_util::future::join_all;
use std::time::Duration;

const COUNT: &str = "claimlock_uncertain_claims";

#[tokio::test]
async fn a_backlog_is_reported_until_it_is_resolved() {
    // Without batching, every slot has its own index, as on a cluster.
    tokio::join!(
        report_and_resolve(settings()),
        report_and_resolve(one_by_one(settings()))
    );
}

async fn report_and_resolve(settings: Settings) {
    let desk = start(settings).await;
    let client = desk.service.coordination().await;
    // Over two pages, beside a live claim, a completed one and one that is taken over.
    let keys = Vec::from_iter((0..450).map(|number| format!("key-{number:03}")));
    let mut requests = Vec::from_iter(keys.iter().map(|key| doomed(key)));
    requests.extend([
        ClaimRequest {
            lease: proto_duration(HOUR),
            ..doomed("live")
        },
        doomed("completed"),
        ClaimRequest {
            lease: millis(1),
            ..claim("take-over", HOLDER)
        },
    ]);
    for requests in requests.chunks(50) {
        join_all(
            requests
                .iter()
                .map(async |r| claimed(client.clone().claim(r.clone()).await)),
        )
        .await;
    }
    holder_completes(&desk, "completed").await;

    Scrape::wait_for(&desk.service, COUNT, 450).await;
    let scrape = Scrape::of(&desk.service).await;
    assert!((0.0..90.0).contains(&scrape.value("claimlock_uncertain_oldest_age_seconds")));
    let days = scrape.value("claimlock_uncertain_next_expiry_seconds") / 86_400.0;
    assert!((29.9..=30.0).contains(&days), "{days}");
    let doctor = desk.shell.run("doctor", &[]).await;
    assert!(
        doctor.stdout.contains("warn  uncertain claims: 450;"),
        "{doctor:?}"
    );

    for flags in ["--scan", ""] {
        let listed = claims(&desk, 0, &format!("ls --state uncertain -o json {flags}")).await;
        assert_eq!(column(&listed, "key"), keys);
        std::fs::write(desk.shell.path("all"), listed.stdout).unwrap();
    }
    let resolved = claims(
        &desk,
        0,
        "resolve --from all --forget --yes --reason r -o json",
    )
    .await;
    assert_eq!(column(&resolved, "result"), ["forgotten"; 450]);
    Scrape::wait_for(&desk.service, COUNT, 0).await;
    assert_eq!(
        Scrape::of(&desk.service)
            .await
            .value("claimlock_uncertain_expired_total"),
        0.0
    );
    for key in desk.redis.list("KEYS cl:u*").await {
        let ttl: i64 = desk
            .redis
            .owner(&key)
            .await
            .query(&format!("PTTL {key}"))
            .await;
        assert_ne!(ttl, -1, "{key}");
    }
}

#[tokio::test]
async fn listings_are_filtered() {
    let desk = start(settings()).await;
    let mut client = desk.service.coordination().await;
    for request in [
        ClaimRequest {
            operation: "refund".into(),
            ..doomed("refund")
        },
        ClaimRequest {
            scope: "shop".into(),
            ..doomed("scoped")
        },
        ClaimRequest {
            tenant: "other".into(),
            ..doomed("foreign")
        },
    ] {
        claimed(client.claim(request).await);
    }
    make_uncertain(&desk, "plain").await;
    for (flags, expected) in [
        ("--operation refund", &["refund"][..]),
        ("--scope shop", &["scoped"]),
        ("--scope= --prefix p", &["plain"]),
        ("--min-age 1h", &[]),
        (
            "--max-age 1h --all-tenants",
            &["foreign", "plain", "refund", "scoped"],
        ),
    ] {
        for state in ["", "--state uncertain"] {
            let listed = claims(&desk, 0, &format!("ls -o json {state} {flags}")).await;
            assert_eq!(column(&listed, "key"), expected, "{state} {flags}");
            assert_eq!(column(&listed, "etag").len(), expected.len());
        }
    }
}

#[tokio::test]
async fn an_expiry_is_reported_once_unless_the_claim_was_resolved_or_extended() {
    let logs = Logs::capture();
    let short = Settings {
        max_retention: Duration::from_secs(8),
        ..settings()
    };
    let desk = start(short).await;
    // The second instance allows a longer extension, and must not repeat the report.
    let other = Service::with(&desk.redis, settings()).await;
    for key in ["extended", "forgotten", "completed", "retried", "expired"] {
        make_uncertain(&desk, key).await;
        match key {
            "extended" => {
                let line = "claims resolve extended --extend 1h --yes --reason r";
                assert_eq!(desk.shell.run(line, &[]).await.code, 2);
                assert_eq!(Shell::new(other.grpc).run(line, &[]).await.code, 0);
            }
            "forgotten" => {
                drop(claims(&desk, 0, "resolve forgotten --forget --yes --reason r").await)
            }
            "completed" => holder_completes(&desk, key).await,
            _ => {}
        }
    }
    // A new grant replaces the record, usually before the next check.
    eventually("the key to expire", async || {
        (retry(&desk, "retried").await == "claimed").then_some(())
    })
    .await;

    for service in [&desk.service, &other] {
        Scrape::wait_for(service, COUNT, 1).await;
    }
    let mut total = 0.0;
    for service in [&desk.service, &other] {
        total += Scrape::of(service)
            .await
            .value("claimlock_uncertain_expired_total");
    }
    let audit = logs.of("claimlock::audit");
    let expired = audit
        .iter()
        .filter(|line| line["what"] == "expire_uncertain_claim");
    let mut expired = Vec::from_iter(expired.map(|line| line["key"].as_str().unwrap()));
    expired.sort_unstable();
    assert_eq!((expired, total), (vec!["expired", "retried"], 2.0));
    assert_eq!(retry(&desk, "extended").await, "uncertain");
    assert!(
        logs.of("claimlock::coordinator::backlog")
            .iter()
            .any(|line| line["count"].as_u64() > Some(0))
    );
}

#[tokio::test]
async fn claims_that_predate_the_index_are_found() {
    let mut desk = start(settings()).await;
    make_uncertain(&desk, "old").await;
    desk.service.stop().await.unwrap();
    for key in desk.redis.list("KEYS cl:u*").await {
        desk.redis.delete(&key).await;
    }
    if let Some(url) = settings().ledger.url {
        let reset = "TRUNCATE claimlock.open_claims; UPDATE claimlock.open_claims_scan SET finished_for = NULL";
        connect(url.expose())
            .await
            .unwrap()
            .batch_execute(reset)
            .await
            .unwrap();
    }
    desk.service = Service::with(&desk.redis, settings()).await;
    desk.shell = Shell::new(desk.service.grpc);
    assert_eq!(
        column(
            &claims(&desk, 0, "ls --state uncertain -o json").await,
            "key"
        ),
        ["old"]
    );
    Scrape::wait_for(&desk.service, "claimlock_uncertain_check_ok", 1).await;
    assert_eq!(Scrape::of(&desk.service).await.value(COUNT), 1.0);
}
