//! Evaluates the conditions of the `check`, `until` and `holds` steps.

use super::case::{Conditions, ExpectedClaim};
use super::failed;
use super::orders::{fetch, fetch_body};
use super::run::Run;
use crate::failed::{Context as _, Result};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(40);

pub(super) async fn until(run: &mut Run<'_>, conditions: &Conditions) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match once(run, conditions).await {
            Err(error) if Instant::now() > deadline => {
                return Err(error.prefix(format_args!("not within {TIMEOUT:?}")));
            }
            // No request is in progress, so the run counts are final.
            Err(error)
                if !conditions.runs.is_empty() && conditions.send.is_none() && run.have_ended() =>
            {
                once(run, conditions).await.map_err(|_| error)?;
                return Ok(());
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            Ok(()) => return Ok(()),
        }
    }
}

pub(super) async fn holds(run: &Run<'_>, duration: Duration, claim: &ExpectedClaim) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < duration {
        let result = claim.check(&run.fixture.client, run.names).await;
        result.map_err(|error| error.prefix(format_args!("after {:?}", started.elapsed())))?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(super) async fn once(run: &mut Run<'_>, conditions: &Conditions) -> Result<()> {
    if !conditions.runs.is_empty() {
        let mut expected = BTreeMap::new();
        for (key, times) in &conditions.runs {
            expected.insert(run.names.own(key)?, *times);
        }
        counts(run, "/runs", &expected).await?;
    }
    if !conditions.hooks.is_empty() {
        counts(run, "/hooks", &conditions.hooks).await?;
    }
    for (flag, is_set) in &conditions.flag {
        let path = format!("/flags/{}", run.names.own(flag)?);
        let status = fetch(run.fixture.addr()?, "GET", &path).await?.status;
        let expected = if *is_set { 200 } else { 404 };
        if status != expected {
            return Err(failed!("GET {path} returned {status}, not {expected}"));
        }
    }
    if let Some(claim) = &conditions.claim {
        claim.check(&run.fixture.client, run.names).await?;
    }
    if let Some(expected) = conditions.waiters {
        let waiters = waiters(run).await?;
        if waiters != expected {
            return Err(failed!("{waiters} calls are waiting, not {expected}"));
        }
    }
    if let Some(send) = &conditions.send {
        run.send(send).await?;
    }
    if let Some(name) = &conditions.has_read {
        let exchange = run.background(name)?;
        if !exchange.has_read() {
            return Err(failed!("{name} has received {} bytes", exchange.received()));
        }
    }
    if let Some(name) = &conditions.is_sent
        && !run.background(name)?.is_sent()
    {
        return Err(failed!("{name} is not sent yet"));
    }
    Ok(())
}

async fn counts(run: &Run<'_>, path: &str, expected: &BTreeMap<String, u64>) -> Result<()> {
    let counts = fetch_body(run.fixture.addr()?, "GET", path, 200).await?;
    let counts: BTreeMap<String, Value> = serde_json::from_slice(&counts).context(path)?;
    for (name, expected) in expected {
        let count = counts.get(name).map_or(Some(0), Value::as_u64);
        if count != Some(*expected) {
            return Err(failed!(
                "GET {path} counts {count:?} of {name:?}, not {expected}"
            ));
        }
    }
    Ok(())
}

async fn waiters(run: &Run<'_>) -> Result<u64> {
    let metrics = fetch_body(run.fixture.server.http(), "GET", "/metrics", 200).await?;
    String::from_utf8_lossy(&metrics)
        .lines()
        .find_map(|line| line.strip_prefix("claimlock_waiters ")?.parse().ok())
        .ok_or_else(|| failed!("the server has no claimlock_waiters metric"))
}
