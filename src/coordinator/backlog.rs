//! Reports uncertain claims without waiting for a retry: gauges and a log line for the backlog, and
//! an audit line for each claim that expires unresolved. Every instance reports all claims. On
//! Redis, it repeats its last result while that cannot have changed.

use super::claim_store::ClaimStore;
use crate::metrics::Metrics;
use crate::store::{Activity, Store};
use claimlock_common::log_queue;
use claimlock_domain::audit;
use claimlock_domain::failure::Failure;
use claimlock_domain::name::ClaimId;
use claimlock_domain::uncertain::{Backlog, INDEX_PAGE_SIZE, IndexPosition, OnExpiry};
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A long check is followed by a pause of this multiple of its duration, up to [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 5;
const MAX_PAUSE: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Heartbeats do not show changes made directly in Redis. Without activity, the known indexes are
/// therefore read again after this time per open claim, and new ones sought at the interval below.
const IDLE_PAUSE_PER_CLAIM: Duration = Duration::from_secs(3);
const IDLE_SEARCH_INTERVAL: Duration = Duration::from_secs(15 * 60);

/// The result of reading the whole index.
#[derive(Default)]
struct Reading {
    backlog: Backlog,
    /// How long it applies without activity.
    valid_for: Duration,
}

/// What earlier checks found in Redis.
#[derive(Default)]
struct Known {
    reading: Reading,
    /// The activity just before the reading.
    activity: Activity,
    /// The slots that have an index, and when they were found.
    slots: Vec<u16>,
    searched_at: Option<Instant>,
    is_large: bool,
    is_complete: bool,
}

/// Runs the checks, the heartbeats and the scan that completes the index, until the handles are
/// dropped.
pub(super) fn monitor(claims: &ClaimStore, metrics: &Metrics) -> Vec<AbortOnDropHandle<()>> {
    let checking = tokio::spawn(check_forever(claims.clone(), metrics.clone()));
    let mut tasks = vec![checking, tokio::spawn(index_forever(claims.clone()))];
    if claims.tiers().is_none() {
        let store = claims.redis();
        tasks.push(tokio::spawn(publish_forever(store.clone())));
        tasks.push(tokio::spawn(store.clone().reindex_after_resharding()));
    }
    tasks.into_iter().map(AbortOnDropHandle::new).collect()
}

async fn publish_forever(store: Store) {
    loop {
        let pause = store.publish_activity().await.unwrap_or(RETRY_DELAY);
        tokio::time::sleep(pause).await;
    }
}

async fn index_forever(claims: ClaimStore) {
    loop {
        let pause = claims.build_index().await.unwrap_or_else(|failure| {
            tracing::debug!(?failure, "cannot scan for uncertain claims");
            RETRY_DELAY
        });
        tokio::time::sleep(pause).await;
    }
}

async fn check_forever(claims: ClaimStore, metrics: Metrics) {
    let (mut previous, mut pause, mut known) = (0, RETRY_DELAY, Known::default());
    loop {
        tokio::time::sleep(pause).await;
        let started = Instant::now();
        match check(&claims, &metrics, &mut known).await {
            Ok((backlog, is_complete)) => {
                log_change(&claims, previous, &backlog).await;
                previous = backlog.count;
                metrics.uncertain().set(&backlog, is_complete);
            }
            Err(failure) => {
                tracing::debug!(?failure, "cannot count the uncertain claims");
                metrics.uncertain().check_failed();
                known.searched_at = None;
            }
        }
        pause = (started.elapsed() * PAUSE_FACTOR).clamp(CHECK_INTERVAL, MAX_PAUSE);
    }
}

/// Generous, because an expiry is not reported if the reply that contains it is lost.
fn timeout(claims: &ClaimStore) -> Duration {
    claims.timeout().max(CHECK_INTERVAL)
}

/// Also returns whether the index was complete.
async fn check(
    claims: &ClaimStore,
    metrics: &Metrics,
    known: &mut Known,
) -> Result<(Backlog, bool), Failure> {
    let (store, timeout) = (claims.redis(), timeout(claims));
    let is_complete = claims.is_indexed(Instant::now() + timeout).await?;
    if claims.tiers().is_some() {
        return Ok((read(claims, metrics, None).await?.backlog, is_complete));
    }
    let activity = store.read_activity(Instant::now() + timeout).await?;
    let elapsed = activity.since(&known.activity);
    let is_current =
        |at: Instant| is_complete == known.is_complete && at.elapsed() < IDLE_SEARCH_INTERVAL;
    if activity.may_have_added(&known.activity) || !known.searched_at.is_some_and(is_current) {
        known.slots = store.find_indexes(&mut known.is_large, timeout).await?;
        (known.searched_at, known.is_complete) = (Some(Instant::now()), is_complete);
    } else if !activity.may_have_changed(&known.activity) && elapsed < known.reading.valid_for {
        return Ok((known.reading.backlog.after(elapsed), is_complete));
    }
    known.reading = read(claims, metrics, Some(&known.slots)).await?;
    known.activity = activity;
    Ok((known.reading.backlog, is_complete))
}

/// Reads the indexes of `slots` in Redis, or else the whole index.
async fn read(
    claims: &ClaimStore,
    metrics: &Metrics,
    slots: Option<&[u16]>,
) -> Result<Reading, Failure> {
    let on_expiry = |id: &ClaimId, fencing_token: i64| {
        metrics.uncertain().expired();
        tracing::warn!(
            target: audit::TARGET,
            what = "expire_uncertain_claim",
            tenant = id.tenant.as_str(),
            scope = id.scope.as_str(),
            key = id.key.as_str(),
            fencing_token,
            "an uncertain claim expired unresolved; a retry runs its work again"
        );
    };
    let (store, deadline) = (claims.redis(), || Instant::now() + timeout(claims));
    let (mut backlog, mut next) = (Backlog::default(), Some(IndexPosition::default()));
    let (mut can_audit, mut leases) = (true, Vec::new());
    while let Some(start) = next {
        // Without the callback, expired entries stay in the index for a later check to report.
        can_audit = can_audit && log_queue::is_writable(deadline()).await;
        let on_expiry = can_audit.then_some(&on_expiry as OnExpiry<'_>);
        let (size, limit) = (INDEX_PAGE_SIZE, deadline());
        let page = match slots {
            Some(slots) => store.read_slots(slots, start, size, on_expiry, limit).await,
            None => claims.read_index(start, size, on_expiry, limit).await,
        }?;
        leases.extend(page.leases);
        for entry in page.uncertain {
            backlog.add(entry.age, entry.expires_in);
        }
        next = page.next;
    }
    let open = (backlog.count as usize + leases.len()).max(slots.map_or(0, <[u16]>::len));
    let pause = match can_audit {
        true => IDLE_PAUSE_PER_CLAIM.mul_f64(open as f64),
        false => Duration::ZERO,
    };
    let transitions = leases.into_iter().chain(backlog.next_expiry);
    let valid_for = transitions.fold(pause, Duration::min);
    Ok(Reading { backlog, valid_for })
}

async fn log_change(claims: &ClaimStore, previous: u32, backlog: &Backlog) {
    if backlog.count > previous {
        tracing::warn!(
            count = backlog.count,
            oldest_age_seconds = backlog.oldest.as_secs(),
            next_expiry_seconds = backlog.next_expiry.map(|left| left.as_secs()),
            "uncertain claims block their keys; run claimlock claims ls --state uncertain --all-tenants"
        );
    } else if backlog.count == 0 && previous > 0 {
        let listed = claims.list_losses(Instant::now() + claims.timeout()).await;
        if claims.redis().losses.borrow().has_lost_claims() {
            tracing::warn!(
                count = previous,
                "uncertain claims are gone after a data loss, and may be unresolved"
            );
        } else if listed.is_ok() {
            tracing::info!("no uncertain claims remain");
        }
    }
}
