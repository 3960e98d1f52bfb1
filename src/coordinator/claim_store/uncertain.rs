//! Lists uncertain claims, and ties their etags to the known data losses.

use super::ClaimStore;
use crate::coordinator::data_loss::halfway_to;
use claimlock_domain::claim::{ClaimState, ListClaims, Resolution};
use claimlock_domain::failure::Failure;
use claimlock_domain::page::{Page, Position};
use claimlock_domain::uncertain::{
    Action, Change, Condition, INDEX_PAGE_SIZE, IndexPosition, Inspected, REFUSED_ETAG, split_etag,
};
use futures_util::future::{join_all, try_join_all};
use std::time::Instant;

/// Marks a page token of the index. Any other token continues a scan.
const INDEX_TOKEN: &str = "#index";
const INSPECT_CONCURRENCY: usize = 16;

impl ClaimStore {
    /// See [`split_etag`]. Call it before reading a claim, so that a loss in between counts.
    pub(in crate::coordinator) async fn etag_suffix(&self, limit: Instant) -> String {
        // Reading must work without the records. At worst, the etag cannot forget the claim.
        let suffix = self.current_suffix(halfway_to(limit)).await;
        suffix.unwrap_or_default()
    }

    async fn current_suffix(&self, limit: Instant) -> Result<String, Failure> {
        if !self.redis().losses.borrow().is_loaded {
            self.sync_losses(None, limit).await?;
        }
        self.wait_for_records(limit).await?;
        Ok(self.redis().losses.borrow().etag_suffix())
    }

    /// The change with the etag that the store is to compare.
    pub(super) async fn check_etag_suffix(
        &self,
        request: &Change,
        limit: Instant,
    ) -> Result<Change, Failure> {
        let mut checked = request.clone();
        if let Condition::Etag(etag) = &request.condition {
            let (of_record, suffix) = split_etag(etag);
            let is_outdated = matches!(request.action, Action::Resolve(Resolution::Forget))
                && suffix != self.current_suffix(limit).await?;
            let etag = if is_outdated { REFUSED_ETAG } else { of_record };
            checked.condition = Condition::Etag(etag.to_owned());
        }
        Ok(checked)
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
            let size = list.page_size.min(INDEX_PAGE_SIZE);
            let page = self.read_index(start, size, None, limit).await?;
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
        let suffix = self.etag_suffix(limit).await;
        let mut items = Vec::new();
        for ids in ids.chunks(INSPECT_CONCURRENCY) {
            let claims = try_join_all(ids.iter().map(|id| self.inspect_claim(id, false, limit)));
            items.extend(claims.await?.into_iter().flatten());
        }
        items.retain(|claim| claim.info.state == ClaimState::Uncertain);
        for claim in &mut items {
            claim.etag += &suffix;
        }
        if scan && self.tiers().is_none() {
            // Saves waiting for the background scan. The listing does not depend on the result.
            let ids = items.iter().map(|claim| &claim.info.id);
            join_all(ids.map(|id| self.redis().index_claim(id, limit))).await;
        }
        Ok(Page {
            items,
            next_page_token,
        })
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
