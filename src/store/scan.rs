//! Lists keys in pages, by SCAN: Redis is never asked for more than a bounded step at a time.

use super::{Store, keys, unavailable};
use crate::domain::claim::{ClaimInfo, ListClaims};
use crate::domain::failure::Failure;
use crate::domain::lock::{ListLocks, LockInfo};
use crate::domain::name::{ClaimId, LockId};
use crate::domain::page::{Page, Position};
use futures_util::future::try_join_all;
use std::collections::HashSet;
use std::time::Instant;

/// How many keys Redis looks at in one step, at least and at most.
const MIN_SCAN_COUNT: usize = 10;
const MAX_SCAN_COUNT: usize = 1000;

/// How many records are looked at together.
const FETCH_CONCURRENCY: usize = 50;
/// An answer with all holders of many locks would be larger than clients take.
const HOLDERS_LISTED: usize = 10;

impl Store {
    /// A page of claims.
    pub async fn list_claims(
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

    /// A page of locks that are taken, with a few of the holders of each.
    pub async fn list_locks(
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

    /// Names that match, at most `page_size` and each once, and where the next page starts. Stops in time to look at
    /// what was found.
    ///
    /// SCAN misses nothing that is there throughout as long as each step starts where the one before ended. So what a
    /// step found and a page has no room for goes along with the position: to take the step again would not do, since
    /// it may reach elsewhere then.
    async fn scan<T>(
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
        let mut has_time = true;
        let mut position = start.clone();
        let mut names = Vec::new();
        let mut seen = HashSet::new();

        loop {
            while names.len() < page_size
                && let Some(key) = position.found.pop()
            {
                if let Some(name) = parse(&key)
                    && seen.insert(key.clone())
                {
                    names.push((key, name));
                }
            }
            let remaining = page_size - names.len();
            let Some(cursor) = position.cursor.filter(|_| remaining > 0 && has_time) else {
                // Callers get the position, and are not to learn others' names by it.
                position.found.retain(|key| parse(key).is_some());
                return Ok(ScanResult { names, position });
            };
            let (next, found) = self.scan_step(pattern, cursor, step, deadline).await?;
            if found.len() > remaining && step > remaining {
                // Again in a smaller step: then what is left over is little enough to go along.
                step = remaining;
                continue;
            }
            step = if found.is_empty() {
                (step * 2).min(MAX_SCAN_COUNT)
            } else {
                usual_step
            };
            position = Position {
                cursor: (next != 0).then_some(next),
                found,
            };
            has_time = Instant::now() < stop_at;
        }
    }

    /// The same without their keys.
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

    /// One step of SCAN: where the next one starts, and the keys that this one found.
    async fn scan_step(
        &self,
        pattern: &str,
        cursor: u64,
        count: usize,
        deadline: Instant,
    ) -> Result<(u64, Vec<String>), Failure> {
        let mut scan = redis::cmd("SCAN");
        scan.arg(cursor)
            .arg("MATCH")
            .arg(pattern)
            .arg("COUNT")
            .arg(count);
        loop {
            let mut conn = self.pool.get(deadline).await.map_err(unavailable)?;
            let response = scan.query_async::<(u64, Vec<Vec<u8>>)>(&mut conn.connection);
            match tokio::time::timeout_at(deadline.into(), response).await {
                // A key of ours is ASCII; one that only looks like it may not be.
                Ok(Ok((next, keys))) => {
                    let keys = keys.into_iter().map(String::from_utf8);
                    return Ok((next, keys.filter_map(Result::ok).collect()));
                }
                Ok(Err(error)) => self.recover(&error, &conn).await?,
                Err(_) => return Err(unavailable("no answer in time")),
            }
        }
    }
}

/// What a listing found: each name with its key, and where to look on.
struct ScanResult<T> {
    names: Vec<(String, T)>,
    position: Position,
}

/// Looks at what was found, as far as the time goes; the rest is left to the next page.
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

/// A part of the time that is left.
fn partial_deadline(deadline: Instant, part: u32, of: u32) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) * part / of
}
