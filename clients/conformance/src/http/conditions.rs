//! Whether things are as a case says.

use super::case::{ClaimLook, Look};
use super::failed;
use super::orders::{ask, ask_for};
use super::run::Run;
use crate::failed::{Doing as _, Result};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long what is to come about may take.
const COMES_WITHIN: Duration = Duration::from_secs(60);
const BETWEEN_LOOKS: Duration = Duration::from_millis(40);

/// Looks until it is so.
pub(super) async fn until(run: &mut Run<'_>, look: &Look) -> Result<()> {
    let give_up = Instant::now() + COMES_WITHIN;
    loop {
        match once(run, look).await {
            Err(wrong) if Instant::now() > give_up => {
                return Err(wrong.of(format_args!("not within {COMES_WITHIN:?}")));
            }
            // Nobody is left who could run anything.
            Err(wrong) if !look.runs.is_empty() && look.send.is_none() && run.have_ended() => {
                once(run, look).await.map_err(|_| wrong)?;
                return Ok(());
            }
            Err(_) => tokio::time::sleep(BETWEEN_LOOKS).await,
            Ok(()) => return Ok(()),
        }
    }
}

/// Looks for as long as it must stay so.
pub(super) async fn holds(run: &Run<'_>, length: Duration, claim: &ClaimLook) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < length {
        let looked = claim.check(&run.world.client, run.names).await;
        looked.map_err(|wrong| wrong.of(format_args!("after {:?}", started.elapsed())))?;
        tokio::time::sleep(BETWEEN_LOOKS).await;
    }
    Ok(())
}

/// Fails with what is not so.
pub(super) async fn once(run: &mut Run<'_>, look: &Look) -> Result<()> {
    if !look.runs.is_empty() {
        let mut wanted = BTreeMap::new();
        for (key, times) in &look.runs {
            wanted.insert(run.names.own(key)?, *times);
        }
        counts(run, "/runs", &wanted).await?;
    }
    if !look.hooks.is_empty() {
        counts(run, "/hooks", &look.hooks).await?;
    }
    for (flag, is_set) in &look.flag {
        let path = format!("/flags/{}", run.names.own(flag)?);
        let status = ask(run.world.at()?, "GET", &path).await?.status;
        let wanted = if *is_set { 200 } else { 404 };
        if status != wanted {
            return Err(failed!("GET {path} answered {status}, not {wanted}"));
        }
    }
    if let Some(claim) = &look.claim {
        claim.check(&run.world.client, run.names).await?;
    }
    if let Some(wanted) = look.waiters {
        let waiters = waiters(run).await?;
        if waiters != wanted {
            return Err(failed!("{waiters} calls wait, not {wanted}"));
        }
    }
    if let Some(send) = &look.send {
        run.send(send).await?;
    }
    if let Some(name) = &look.has_read {
        let exchange = run.going(name)?;
        if !exchange.has_read() {
            return Err(failed!("{name} has got {} bytes", exchange.received()));
        }
    }
    if let Some(name) = &look.is_sent
        && !run.going(name)?.is_sent()
    {
        return Err(failed!("{name} is not sent yet"));
    }
    Ok(())
}

async fn counts(run: &Run<'_>, path: &str, wanted: &BTreeMap<String, u64>) -> Result<()> {
    let counts = ask_for(run.world.at()?, "GET", path, 200).await?;
    let counts: BTreeMap<String, Value> = serde_json::from_slice(&counts).doing(path)?;
    for (name, wanted) in wanted {
        let count = counts.get(name).map_or(Some(0), Value::as_u64);
        if count != Some(*wanted) {
            return Err(failed!(
                "GET {path} counts {count:?} of {name:?}, not {wanted}"
            ));
        }
    }
    Ok(())
}

async fn waiters(run: &Run<'_>) -> Result<u64> {
    let metrics = ask_for(run.world.service.http(), "GET", "/metrics", 200).await?;
    String::from_utf8_lossy(&metrics)
        .lines()
        .find_map(|line| line.strip_prefix("claimlock_waiters ")?.parse().ok())
        .ok_or_else(|| failed!("the service does not count its waiters"))
}
