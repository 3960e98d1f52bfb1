//! Paginated listing with SCAN, which bounds the work per Redis command.

use super::retry::until;
use super::topology::cursor::Cursor;
use super::{Store, keys, unavailable};
use claimlock_domain::claim::{ClaimInfo, ListClaims};
use claimlock_domain::failure::Failure;
use claimlock_domain::lock::{ListLocks, LockInfo};
use claimlock_domain::name::{ClaimId, LockId};
use claimlock_domain::page::{Page, Position};
use futures_util::future::try_join_all;
use std::collections::HashSet;
use std::time::Instant;

const MIN_SCAN_COUNT: usize = 10;
pub(super) const MAX_SCAN_COUNT: usize = 1000;

/// Number of records fetched concurrently.
const FETCH_CONCURRENCY: usize = 50;
/// Holders per listed lock. Listing all could exceed the clients' message size limit.
const HOLDERS_LISTED: usize = 10;

impl Store {
    /// A page of claims.
    pub(crate) async fn list_claims(
        &self,
        list: &ListClaims,
        deadline: Instant,
    ) -> Result<Page<ClaimInfo>, Failure> {
        let pattern = keys::claims_pattern(list.whose.one(), &list.prefix);
        let parse = |key: &str| keys::parse_claim(key).filter(|id| list.covers(id));
        let found = self
            .scan(&pattern, list.page_size, &list.start, deadline, parse)
            .await?;
        let wanted = |claim: &ClaimInfo| list.state.is_none_or(|state| claim.state == state);
        let fetch = |id: ClaimId| async move { self.get_claim(&id, deadline).await };
        let mut page = fetch_page(found, deadline, fetch).await?;
        page.items.retain(wanted);
        Ok(page)
    }

    /// A page of held locks, with a few holders each.
    pub(crate) async fn list_locks(
        &self,
        list: &ListLocks,
        deadline: Instant,
    ) -> Result<Page<LockInfo>, Failure> {
        let pattern = keys::locks_pattern(list.whose.one(), &list.prefix);
        let parse = |key: &str| keys::parse_lock(key).filter(|id| list.covers(id));
        let found = self
            .scan(&pattern, list.page_size, &list.start, deadline, parse)
            .await?;
        let fetch = |id: LockId| async move { self.lock_info(&id, HOLDERS_LISTED, deadline).await };
        fetch_page(found, deadline, fetch).await
    }

    /// Finds up to `page_size` distinct matching IDs, leaving time to fetch their records.
    ///
    /// SCAN returns every key that exists throughout only if each step resumes from the previous
    /// cursor, and a repeated step may cover different keys. Keys that do not fit the page are
    /// therefore carried over in the position.
    pub(super) async fn scan<T>(
        &self,
        pattern: &str,
        page_size: usize,
        start: &Position,
        deadline: Instant,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<ScanResult<T>, Failure> {
        let stop_at = partial_deadline(deadline, 1, 3);
        let usual_step = page_size.clamp(MIN_SCAN_COUNT, MAX_SCAN_COUNT);
        let mut step = usual_step;
        let (mut steps, mut has_time) = (0, true);
        let (mut cursor, mut carried) = Cursor::split(start);
        let mut names = Vec::new();
        let mut seen = HashSet::new();

        loop {
            while names.len() < page_size
                && let Some(key) = carried.pop()
            {
                if let Some(name) = parse(&key)
                    && seen.insert(key.clone())
                {
                    names.push((key, name));
                }
            }
            let remaining = page_size - names.len();
            let Some(current) = cursor.as_ref().filter(|_| remaining > 0 && has_time) else {
                // The position goes to the client and must not leak other tenants' keys.
                carried.retain(|key| parse(key).is_some());
                let position = Cursor::join(cursor.as_ref(), carried);
                return Ok(ScanResult {
                    names,
                    position,
                    steps,
                });
            };
            let (next, found) = self.scan_step(pattern, current, step, deadline).await?;
            steps += 1;
            if found.len() > remaining && step > remaining {
                // Retry with a smaller COUNT to keep the carry-over small.
                step = remaining;
                continue;
            }
            step = if found.is_empty() {
                (step * 2).min(MAX_SCAN_COUNT)
            } else {
                usual_step
            };
            (cursor, carried) = (next, found);
            has_time = Instant::now() < stop_at;
        }
    }

    /// Like `scan`, but omits the Redis keys.
    pub(super) async fn scan_ids<T>(
        &self,
        pattern: &str,
        page_size: usize,
        start: &Position,
        deadline: Instant,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<(Vec<T>, Position), Failure> {
        let found = self
            .scan(pattern, page_size, start, deadline, parse)
            .await?;
        let names = found.names.into_iter().map(|(_, name)| name).collect();
        Ok((names, found.position))
    }

    /// Runs one SCAN and returns the next cursor and the keys.
    pub(super) async fn scan_step(
        &self,
        pattern: &str,
        cursor: &Cursor,
        count: usize,
        deadline: Instant,
    ) -> Result<(Option<Cursor>, Vec<String>), Failure> {
        loop {
            let node = self
                .topology
                .wait_for(|layout| cursor.node(layout).cloned(), deadline);
            let node = node.await.map_err(unavailable)?;
            let conn = node.connection(false, deadline).await;
            let Some(conn) = conn.map_err(unavailable)? else {
                continue;
            };
            match until(deadline, cursor.clone().step(&node, &conn, pattern, count)).await? {
                Ok(found) => return Ok(found),
                Err(error) => self.recover(&error, &node, &conn, deadline).await?,
            }
        }
    }
}

/// Redis keys with their parsed IDs, and the position to resume from.
pub(super) struct ScanResult<T> {
    pub(super) names: Vec<(String, T)>,
    pub(super) position: Position,
    /// The number of SCAN commands.
    pub(super) steps: usize,
}

/// Fetches as many records as time allows and defers the rest to the next page.
async fn fetch_page<T: Clone, I, F>(
    found: ScanResult<T>,
    deadline: Instant,
    fetch: impl Fn(T) -> F,
) -> Result<Page<I>, Failure>
where
    F: Future<Output = Result<Option<I>, Failure>>,
{
    let ScanResult {
        names,
        mut position,
        ..
    } = found;
    let stop_at = partial_deadline(deadline, 1, 2);
    let mut items = Vec::new();
    let mut batches = names.chunks(FETCH_CONCURRENCY);
    for batch in batches.by_ref() {
        let known = try_join_all(batch.iter().map(|(_, name)| fetch(name.clone()))).await?;
        items.extend(known.into_iter().flatten());
        if Instant::now() >= stop_at {
            break;
        }
    }
    let left = batches.flatten().map(|(key, _)| key.clone());
    position.found.extend(left);
    Ok(Page {
        items,
        next_page_token: position.token(),
    })
}

/// The instant at which `part / of` of the remaining time has elapsed.
pub(super) fn partial_deadline(deadline: Instant, part: u32, of: u32) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) * part / of
}
