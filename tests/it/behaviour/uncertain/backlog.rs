//! Uncertain claims are reported without a retry.
//!
//! An instance checks the backlog 2 s after it starts and then every 10 s, so most tests start a new one.

use super::*;
use crate::support::logs::Logs;
use crate::support::metrics::Scrape;
use crate::support::postgres::connect;
use crate::support::program::Program;
use crate::support::service::unbatched;
use claimlock::testing::Config;
use futures_util::future::join_all;
use nix::sys::signal::Signal;

const COUNT: &str = "claimlock_uncertain_claims";
const EXPIRED: &str = "claimlock_uncertain_expired_total";

async fn first_check(f: &Fixture, settings: Config) -> Scrape {
    let service = f.serve(settings).await;
    Scrape::wait_for(&service, "claimlock_uncertain_check_ok", 1).await;
    Scrape::of(&service).await
}

#[behaviour(claims)]
async fn reported_until_resolved(backend: Backend) {
    // More than two pages of the index.
    report_and_resolve(backend, patient(), 450).await;
}

/// Without batching, every slot has its own index, as on a cluster.
#[tokio::test]
async fn reported_from_index_per_slot() {
    report_and_resolve(Backend::Redis, unbatched(patient()), 50).await;
}

async fn report_and_resolve(backend: Backend, settings: Config, count: u32) {
    let f = on_real_clock(backend, settings.clone()).await;
    let cli = Cli::of(&f.service);
    let keys = Vec::from_iter((0..count).map(|number| format!("key-{number:03}")));
    for keys in keys.chunks(50) {
        join_all(keys.iter().map(|key| grant(&f, doomed(key)))).await;
    }
    grant(&f, doomed("live").lease(HOUR)).await;
    grant(&f, claim("take-over", "a").lease(BRIEF)).await;
    grant(&f, doomed("completed")).await;
    holder_completes(&f, "completed").await;

    let scrape = first_check(&f, settings.clone()).await;
    assert_eq!(scrape.value(COUNT), f64::from(count));
    assert!((0.0..90.0).contains(&scrape.value("claimlock_uncertain_oldest_age_seconds")));
    let days = scrape.value("claimlock_uncertain_next_expiry_seconds") / 86_400.0;
    assert!((29.9..=30.0).contains(&days), "{days}");
    let doctor = cli.0.run("doctor", &[]).await;
    let warning = format!("warn  uncertain claims: {count};");
    assert!(doctor.stdout.contains(&warning), "{doctor:?}");

    for flags in ["--state uncertain --scan", "--state uncertain"] {
        let listed = cli.list(flags).await;
        assert_eq!(column(&listed, "key"), keys);
        cli.write("all", listed.stdout);
    }
    let resolved = cli.resolve(0, "--from all --forget --yes -o json").await;
    assert_eq!(column(&resolved, "result"), vec!["forgotten"; keys.len()]);
    let scrape = first_check(&f, settings).await;
    assert_eq!((scrape.value(COUNT), scrape.value(EXPIRED)), (0.0, 0.0));
    for key in f.redis.list("KEYS cl:u*").await {
        let owner = f.redis.owner(&key).await;
        assert_ne!(
            owner.query::<i64>(&format!("PTTL {key}")).await,
            -1,
            "{key}"
        );
    }
}

#[tokio::test]
async fn check_repeats() {
    let f = Fixture::start(Backend::Redis).await;
    make_uncertain(&f, "k").await;
    Scrape::wait_for(&f.service, COUNT, 1).await;
    holder_completes(&f, "k").await;
    Scrape::wait_for(&f.service, COUNT, 0).await;
}

#[tokio::test]
async fn index_is_read_only_after_activity() {
    let settings = unbatched(patient());
    let f = Fixture::with(Backend::Redis, settings.clone()).await;
    for number in 0..150 {
        grant(&f, doomed(&number.to_string())).await;
    }
    let (service, mut stores) = (f.service, f.stores);
    service.stop().await.unwrap();
    stores.advance(MINUTE);
    let idle = stores.serve(settings.clone()).await;
    Scrape::wait_for(&idle, "claimlock_uncertain_check_ok", 1).await;
    let before = Scrape::of(&idle).await;

    stores.advance(MINUTE);
    let age = "claimlock_uncertain_oldest_age_seconds";
    let after = eventually("the next check", async || {
        Some(Scrape::of(&idle).await).filter(|now| now.value(age) > before.value(age))
    })
    .await;
    let reads = "claimlock_store_duration_seconds_count{script=\"read_index\"}";
    assert_eq!(after.value(reads), before.value(reads));
    assert_eq!(after.value(COUNT), 150.0);

    let other = Fixture::on(stores, settings).await;
    holder_completes(&other, "0").await;
    Scrape::wait_for(&idle, COUNT, 149).await;
}

#[tokio::test]
async fn grant_of_crashed_server_is_reported() {
    let mut f = Fixture::with(Backend::Redis, unbatched(patient())).await;
    Scrape::wait_for(&f.service, "claimlock_uncertain_check_ok", 1).await;
    let flags = ["--redis-calls-at-once=1", "--store-timeout=10s"];
    let mut crashing = Program::ready(&f.redis.url(), &flags).await;
    let mut client = crashing.coordination().await;
    client.claim(doomed("k")).await.unwrap();
    crashing.signal(Signal::SIGKILL);
    crashing.wait().await;
    f.advance(MINUTE / 2);
    Scrape::wait_for(&f.service, COUNT, 1).await;
}

/// A claim can predate the index, or its script can fail to add it.
#[tokio::test]
async fn scans_index_missing_claims() {
    let mut f = Fixture::with(Backend::Redis, patient()).await;
    Scrape::wait_for(&f.service, "claimlock_uncertain_check_ok", 1).await;
    make_uncertain(&f, "old").await;
    let cli = Cli::of(&f.service);
    f.evict("cl:u").await;
    cli.list("--state uncertain --scan").await;
    assert_eq!(column(&cli.list("--state uncertain").await, "key"), ["old"]);

    f.evict("cl:u").await;
    f.advance(2 * HOUR);
    Scrape::wait_for(&f.serve(patient()).await, COUNT, 1).await;
}

#[behaviour(claims)]
async fn listing_filters(f: &mut Fixture) {
    grant(f, doomed("refund").operation("refund")).await;
    grant(f, doomed("scoped").scope("shop")).await;
    grant(f, doomed("foreign").tenant("other")).await;
    make_uncertain(f, "plain").await;
    let cli = Cli::of(&f.service);
    let all = ["foreign", "plain", "refund", "scoped"];
    for (flags, expected) in [
        ("--operation refund", &["refund"][..]),
        ("--scope shop", &["scoped"]),
        ("--scope= --prefix p", &["plain"]),
        ("--min-age 1h", &[]),
        ("--max-age 1h --all-tenants", &all),
    ] {
        for state in ["", "--state uncertain"] {
            let listed = cli.list(&format!("{state} {flags}")).await;
            assert_eq!(column(&listed, "key"), expected, "{state} {flags}");
            assert_eq!(column(&listed, "etag").len(), expected.len());
        }
    }
}

#[behaviour(claims)]
async fn unresolved_expiry_is_reported_once(backend: Backend) {
    let logs = Logs::capture();
    let short = Config {
        max_retention: MINUTE,
        ..patient()
    };
    let mut f = Fixture::with(backend, short).await;
    for key in ["extended", "forgotten", "completed", "retried", "expired"] {
        make_uncertain(&f, key).await;
    }
    // Only the second instance allows a retention of an hour.
    let second = f.serve(patient()).await;
    let (cli, extend) = (Cli::of(&f.service), "extended --extend 1h --yes");
    cli.resolve(2, extend).await;
    Cli::of(&second).resolve(0, extend).await;
    cli.resolve(0, "forgotten --forget --yes").await;
    check(&f, complete("completed", "a", b""), completed(MINUTE)).await;
    f.advance(MINUTE + SECOND);
    // The new grant replaces the record, usually before the next check.
    assert_eq!(retry(&f, "retried").await, "claimed");

    let (third, fourth) = tokio::join!(first_check(&f, patient()), first_check(&f, patient()));
    assert_eq!([third.value(COUNT), fourth.value(COUNT)], [1.0; 2]);
    let (first, second) = tokio::join!(Scrape::of(&f.service), Scrape::of(&second));
    let counts = [first, second, third, fourth].map(|scrape| scrape.value(EXPIRED));
    assert_eq!(counts.iter().sum::<f64>(), 2.0);
    let mut audit = logs.of("claimlock::audit");
    audit.retain(|line| line["what"] == "expire_uncertain_claim");
    let mut expired = Vec::from_iter(audit.iter().map(|line| line["key"].as_str().unwrap()));
    expired.sort_unstable();
    assert_eq!(expired, ["expired", "retried"]);
    assert_eq!(retry(&f, "extended").await, "uncertain");
    let warnings = logs.of("claimlock::coordinator::backlog");
    assert!(warnings.iter().any(|line| line["count"].as_u64() > Some(0)));
}

#[behaviour(claims)]
async fn claims_older_than_index_are_found(backend: Backend) {
    let f = on_real_clock(backend, patient()).await;
    make_uncertain(&f, "old").await;
    let Fixture {
        service, stores, ..
    } = f;
    service.stop().await.unwrap();
    for key in stores.redis.list("KEYS cl:u*").await {
        stores.evict(&key).await;
    }
    if let Some(url) = &stores.ledger_url {
        let reset = "TRUNCATE claimlock.open_claims; UPDATE claimlock.open_claims_scan SET finished_for = NULL";
        let ledger = connect(url).await.unwrap();
        ledger.batch_execute(reset).await.unwrap();
    }
    let service = stores.serve(patient()).await;
    let listed = Cli::of(&service).list("--state uncertain").await;
    assert_eq!(column(&listed, "key"), ["old"]);
    Scrape::wait_for(&service, "claimlock_uncertain_check_ok", 1).await;
    assert_eq!(Scrape::of(&service).await.value(COUNT), 1.0);
}
