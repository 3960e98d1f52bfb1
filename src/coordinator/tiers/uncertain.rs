//! Inspects claims and lists the uncertain ones, in the tier that is the source of truth.

use super::Tiers;
use crate::domain::claim::{ClaimState, ListClaims};
use crate::domain::failure::Failure;
use crate::domain::name::ClaimId;
use crate::domain::page::{Page, Position};
use crate::domain::uncertain::{IndexPage, IndexPosition, Inspected, OnExpiry};
use futures_util::future::try_join_all;
use std::time::{Duration, Instant};

/// Marks a page token of the index. Any other token continues a scan.
const INDEX_TOKEN: &str = "#index";
const INSPECT_CONCURRENCY: usize = 16;

impl Tiers {
    pub(in crate::coordinator) async fn inspect_claim(
        &self,
        id: &ClaimId,
        with_checkpoint: bool,
        limit: Instant,
    ) -> Result<Option<Inspected>, Failure> {
        let Some(ledger) = &self.ledger else {
            return self.store.inspect_claim(id, with_checkpoint, limit).await;
        };
        self.ensure_imported(ledger, id, limit).await?;
        ledger.inspect_claim(id, with_checkpoint, limit).await
    }

    /// Lists from the index. With `scan`, or until the index is complete, reads every key instead.
    pub(in crate::coordinator) async fn list_uncertain(
        &self,
        list: &ListClaims,
        scan: bool,
        limit: Instant,
    ) -> Result<Page<Inspected>, Failure> {
        let start = match list.start == Position::first() {
            true => (!scan && self.is_indexed(limit).await?).then(IndexPosition::default),
            false => index_position(&list.start),
        };
        let (mut ids, next_page_token): (Vec<_>, _) = if let Some(start) = start {
            let page = self.read_index(start, None, limit).await?;
            let ids = page.uncertain.into_iter().map(|entry| entry.id);
            (
                ids.collect(),
                page.next.map(index_token).unwrap_or_default(),
            )
        } else {
            let page = self.list_claims(list, limit).await?;
            let ids = page.items.into_iter().map(|claim| claim.id);
            (ids.collect(), page.next_page_token)
        };
        ids.retain(|id| list.covers(id));
        let mut items = Vec::new();
        for ids in ids.chunks(INSPECT_CONCURRENCY) {
            let claims = try_join_all(ids.iter().map(|id| self.inspect_claim(id, false, limit)));
            items.extend(claims.await?.into_iter().flatten());
        }
        items.retain(|claim| claim.info.state == ClaimState::Uncertain);
        Ok(Page {
            items,
            next_page_token,
        })
    }

    pub(in crate::coordinator) async fn read_index(
        &self,
        start: IndexPosition,
        on_expiry: Option<OnExpiry<'_>>,
        limit: Instant,
    ) -> Result<IndexPage, Failure> {
        match &self.ledger {
            Some(ledger) => ledger.read_index(start, on_expiry, limit).await,
            None => self.store.read_index(start, on_expiry, limit).await,
        }
    }

    pub(in crate::coordinator) async fn is_indexed(&self, limit: Instant) -> Result<bool, Failure> {
        match &self.ledger {
            Some(ledger) => Ok(ledger.is_indexed(limit).await? && self.is_imported()),
            None => self.store.is_indexed(limit).await,
        }
    }

    /// Runs one step of the scan that completes the index. Returns the pause before the next.
    pub(in crate::coordinator) async fn build_index(&self) -> Result<Duration, Failure> {
        match &self.ledger {
            Some(ledger) => ledger.build_index().await,
            None => self.store.build_index().await,
        }
    }
}

fn index_token(IndexPosition { slot, from }: IndexPosition) -> String {
    let found = vec![INDEX_TOKEN.to_owned(), slot.to_string(), from.to_string()];
    let cursor = None;
    Position { cursor, found }.token()
}

fn index_position(position: &Position) -> Option<IndexPosition> {
    let [mark, slot, from] = &position.found[..] else {
        return None;
    };
    let (slot, from) = (slot.parse().ok()?, from.parse().ok()?);
    (mark == INDEX_TOKEN).then_some(IndexPosition { slot, from })
}
