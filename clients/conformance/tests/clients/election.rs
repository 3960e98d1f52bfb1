//! One candidate per language, under kills, pauses and server restarts.

use super::languages::Program;
use claimlock_client::Client;
use claimlock_conformance::calls::driver::Driver;
use claimlock_conformance::options::sibling_binary;
use claimlock_conformance::server::Server;
use nix::sys::signal::Signal::{SIGCONT, SIGKILL, SIGSTOP};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const TERMS: usize = 220;
const LEASE: Duration = Duration::from_millis(1500);
const LOCK_DELAY: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(60);

fn terms(driver: &Driver, event: &str) -> Vec<i64> {
    let events = driver.events().into_iter().filter(|e| e["event"] == event);
    Vec::from_iter(events.map(|e| e["fencingToken"].as_str().unwrap().parse().unwrap()))
}

/// The lowest term that is not yet in `seen`, and its leader.
fn new_term(drivers: &[Driver], seen: &BTreeMap<i64, usize>) -> Option<(i64, usize)> {
    let of = |(index, driver)| {
        terms(driver, "working")
            .into_iter()
            .map(move |t| (t, index))
    };
    let all = drivers.iter().enumerate().flat_map(of);
    all.filter(|(term, index)| seen.get(term) != Some(index))
        .min()
}

async fn campaign(driver: &mut Driver) -> u64 {
    let (lease, delay) = (LEASE.as_millis(), LOCK_DELAY.as_millis());
    let lead = json!({"as": "l", "resource": "r", "leaseMs": lease, "lockDelayMs": delay});
    driver.send("lead", lead).await.unwrap()
}

#[expect(
    clippy::disallowed_macros,
    reason = "prints the figures of docs/performance.md"
)]
pub async fn survives_faults(programs: Vec<Program>) {
    let (binary, logs) = (
        sibling_binary("claimlock").unwrap(),
        tempfile::tempdir().unwrap(),
    );
    let mut server = Server::start(&binary, &[]).await.unwrap();
    let endpoint = format!("http://{}", server.grpc());
    let client = Client::connect_lazily(&endpoint).unwrap();
    let variables = BTreeMap::from([("CLAIMLOCK_ENDPOINT".to_owned(), endpoint)]);
    let start = async |(name, command): &Program| {
        let mut driver = Driver::start(command, &variables, &logs.path().join(name)).unwrap();
        let connected = driver.send("leader", json!({"resource": "r"})).await;
        driver.response(connected.unwrap(), TIMEOUT).await.unwrap();
        (campaign(&mut driver).await, driver)
    };
    let started = futures_util::future::join_all(programs.iter().map(start)).await;
    let (mut calls, mut drivers): (Vec<_>, Vec<_>) = started.into_iter().unzip();
    let (mut seen, mut turns) = (BTreeMap::new(), vec![0; programs.len()]);
    let (mut killed, mut slowest) = (None::<(usize, Instant)>, Duration::ZERO);
    let mut protected_until = Instant::now();
    while seen.len() < TERMS {
        let since = Instant::now();
        let (term, index) = loop {
            assert!(
                since.elapsed() < TIMEOUT,
                "no leader after the terms {seen:?}"
            );
            match new_term(&drivers, &seen) {
                Some(found) => break found,
                None => sleep(Duration::from_millis(2)).await,
            }
        };
        let name = programs[index].0;
        assert!(
            Instant::now() >= protected_until,
            "{name} began within a lease"
        );
        assert!(
            seen.keys().all(|earlier| term > *earlier),
            "{name} began a stale term"
        );
        seen.insert(term, index);
        if let Some((index, at)) = killed.take() {
            slowest = slowest.max(at.elapsed());
            (calls[index], drivers[index]) = start(&programs[index]).await;
        }
        drivers.iter().for_each(|driver| driver.signal(SIGCONT));
        // Each candidate goes through every fault.
        turns[index] += 1;
        let fault = (turns[index] + 3 * index) % 16;
        if fault == 0 || fault == 8 {
            match fault {
                0 => server.kill().await.unwrap(),
                _ => server.stop().await.unwrap(),
            }
            server.start_again().await.unwrap();
            sleep(LEASE).await;
        }
        sleep(Duration::from_millis(30)).await;
        let rival = new_term(&drivers, &seen);
        if terms(&drivers[index], "cancelled").contains(&term) {
            continue;
        }
        assert_eq!(rival, None, "{name} still leads term {term}");
        match fault {
            4 => {
                drivers[index].signal(SIGKILL);
                killed = Some((index, Instant::now()));
            }
            // The paused waiters may be granted a lease that expires before they read it.
            12 => (index..index + 3).for_each(|i| drivers[i % drivers.len()].signal(SIGSTOP)),
            _ => {
                let (driver, call) = (&mut drivers[index], calls[index]);
                let command = ["finish", "cancel"][fault % 2];
                driver
                    .send(command, json!({"of": "l", "call": call}))
                    .await
                    .unwrap();
                driver.response(call, TIMEOUT).await.unwrap();
                calls[index] = campaign(driver).await;
                continue;
            }
        }
        let (sent, holder) = (Instant::now(), client.leader("r").await.unwrap().unwrap());
        assert_eq!(holder.fencing_token, term);
        protected_until =
            sent + Duration::try_from(holder.lease_left.unwrap()).unwrap() + LOCK_DELAY;
    }
    println!("terms by candidate: {turns:?}; slowest failover after SIGKILL: {slowest:?}");
    assert!(turns.iter().all(|turns| *turns >= 16));
    assert!(slowest < LEASE + LOCK_DELAY + Duration::from_secs(1));
}
