//! A second caller that keeps sending an invalid bearer token.

use crate::failed::{Context as _, Result};
use claimlock_client::proto::GetLockRequest;
use claimlock_client::{Client, FailureKind, Settings};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_util::task::AbortOnDropHandle;

/// 250 calls per second: the server throttles an address above 100.
const INTERVAL: Duration = Duration::from_millis(4);
const MAX_IN_FLIGHT: usize = 100;

/// Starts the caller and waits for `rejections`. It continues until the handle is dropped.
pub async fn start(endpoint: &str, rejections: usize) -> Result<AbortOnDropHandle<()>> {
    let client = Client::new(Settings {
        endpoint: endpoint.to_owned(),
        credential: Some("invalid".to_owned()),
        ..Settings::default()
    });
    let client = client.context("cannot create the second caller")?;
    let (count, mut rejected) = watch::channel(0);
    let caller = AbortOnDropHandle::new(tokio::spawn(async move {
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut calls = JoinSet::new();
        loop {
            ticks.tick().await;
            if calls.len() == MAX_IN_FLIGHT {
                calls.join_next().await;
            }
            let (client, count) = (client.clone(), count.clone());
            calls.spawn(async move {
                let result = client.get_lock(GetLockRequest::default()).await;
                if result.is_err_and(|failure| failure.kind == FailureKind::Unauthenticated) {
                    count.send_modify(|count| *count += 1);
                }
            });
        }
    }));
    let reached = rejected.wait_for(|&count| count >= rejections).await;
    reached.context("the second caller stopped")?;
    Ok(caller)
}
