//! Where claims are: in Redis alone, or in a ledger that decides, with Redis as its fast copy.
//!
//! With a ledger a Claim is answered by Redis where nothing can have changed what it says, and else by the ledger; everything
//! else is done in the ledger, and then copied to Redis. A copy that cannot be made is no failure: the ledger's answer stands,
//! and whoever asks Redis is sent to the ledger, at the latest when the lease that Redis knows of is over.

mod import;
mod leases;

use crate::domain::claim::{
    Abandon, AbandonOutcome, Claim, ClaimInfo, ClaimOutcome, ClaimState, Complete, CompleteOutcome,
    ListClaims, RenewClaim, Resolution, ResolveClaim, Resolved,
};
use crate::domain::encryption::Encryptor;
use crate::domain::failure::Failure;
use crate::domain::lease::RenewOutcome;
use crate::domain::name::ClaimId;
use crate::domain::page::Page;
use crate::domain::record::Record;
use crate::domain::token::{ClaimToken, Nonce};
use crate::faults;
use crate::ledger::{self, Ledger};
use crate::store::{Asked, Concerned, Peek, Store};
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{OnceCell, watch};

/// Later than any epoch, and still exact for a script.
const NOTHING_COUNTS: i64 = (1 << 53) - 1;

/// Both tiers, or the one there is. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Tiers(Arc<Both>);

#[derive(Debug)]
pub(super) struct Both {
    store: Store,
    ledger: Option<Ledger>,
    /// Everything that Redis knew before there was a ledger is in it, and what the ledger lost since.
    is_imported: watch::Sender<bool>,
    /// Copies of rows with a lower version may be of what it lost.
    lost_before: OnceCell<i64>,
}

impl Deref for Tiers {
    type Target = Both;

    fn deref(&self) -> &Both {
        &self.0
    }
}

/// Begins what takes a ledger in a place of its own: else each call that takes none would have room for it as well, on the
/// stack and wherever it is moved.
#[inline(never)]
fn apart<'a, T, F: Future<Output = T> + Send + 'a>(
    begin: impl FnOnce() -> F,
) -> Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    Box::pin(begin())
}

impl Tiers {
    pub(super) fn new(store: Store, ledger: Option<Ledger>) -> Self {
        Self(Arc::new(Both {
            store,
            ledger,
            is_imported: watch::Sender::new(false),
            lost_before: OnceCell::new(),
        }))
    }

    pub(super) fn has_ledger(&self) -> bool {
        self.ledger.is_some()
    }

    /// What makes of a name what stands for it in the log.
    pub(super) fn sealer(&self) -> &Encryptor {
        self.store.sealer()
    }

    /// How long a call may take.
    pub(super) fn timeout(&self) -> Duration {
        let ledgers = self.ledger.as_ref().map_or(Duration::ZERO, Ledger::timeout);
        self.store.timeout().max(ledgers)
    }

    /// Claims a key; `nonce` names the call, for [`Tiers::undo_claim`]. With `told_of_end` this service is told when a claim in
    /// flight ends that is in the way.
    pub(super) async fn claim(
        &self,
        claim: &Claim,
        nonce: &Nonce,
        told_of_end: bool,
        limit: Instant,
    ) -> Result<ClaimOutcome, Failure> {
        let Some(ledger) = &self.ledger else {
            return self.store.claim(claim, nonce, told_of_end, limit).await;
        };
        apart(|| self.claim_with(ledger, claim, nonce, told_of_end, limit)).await
    }

    async fn claim_with(
        &self,
        ledger: &Ledger,
        claim: &Claim,
        nonce: &Nonce,
        told_of_end: bool,
        limit: Instant,
    ) -> Result<ClaimOutcome, Failure> {
        if let Some(outcome) = self.peek(ledger, claim, told_of_end, limit).await? {
            return Ok(outcome);
        }
        faults::point("claim.before-ledger").await;
        let (outcome, record) = ledger.claim(claim, nonce, limit).await?;
        let concerned = Concerned {
            waits_here: told_of_end,
            asked: None,
        };
        faults::point("claim.before-mirror").await;
        self.mirror(&claim.id, &record, concerned).await;
        faults::point("claim.after-mirror").await;
        Ok(outcome)
    }

    /// What Redis has to say that no ledger would say otherwise.
    async fn peek(
        &self,
        ledger: &Ledger,
        claim: &Claim,
        told_of_end: bool,
        limit: Instant,
    ) -> Result<Option<ClaimOutcome>, Failure> {
        if self.is_imported() && !self.store.seems_up() {
            return Ok(None);
        }
        let soon = self.soon(limit);
        // Before the ledger was heard at all, what was forgotten in it is not known, and nothing here counts.
        let epoch = Some(ledger.epoch()).filter(|epoch| *epoch > 0);
        let epoch = epoch.unwrap_or(NOTHING_COUNTS);
        let peeked = self.store.peek_claim(claim, told_of_end, epoch, soon);
        match peeked.await {
            Ok(Peek::Final(outcome)) => Ok(Some(outcome)),
            Ok(Peek::UnlessLater(outcome, version)) => {
                let is_later = self.is_later(ledger, &claim.id, version, limit).await;
                Ok((!is_later).then_some(outcome))
            }
            Ok(Peek::Ask) => {
                self.tell_ledger(ledger, &claim.id, limit).await?;
                Ok(None)
            }
            Ok(Peek::Unledgered) => {
                self.adopt(ledger, &claim.id, limit).await?;
                Ok(None)
            }
            // It is written over with what the ledger says.
            Err(Failure::Defect(cause)) if self.is_imported() => {
                tracing::error!(
                    cause = cause.for_log(),
                    "redis has no claim where one should be: the ledger is asked"
                );
                Ok(None)
            }
            Err(failure) => self.go_on_without_redis(failure).map(|()| None),
        }
    }

    /// Whether the ledger has a later version than Redis. Where it has an older one it lost what Redis still knows, and a claim is
    /// in flight for as long as its lease is live, as it is while the ledger cannot be asked.
    async fn is_later(&self, ledger: &Ledger, id: &ClaimId, version: i64, limit: Instant) -> bool {
        if !ledger.seems_up() {
            return false;
        }
        let Ok(Some(record)) = ledger.look(id, limit).await else {
            return false;
        };
        if record.version == version {
            // It counts anew from here.
            self.mirror(id, &record, Concerned::default()).await;
        }
        record.version > version
    }

    /// Extends the lease on a claim, for a stream if one asked, and can save a checkpoint.
    pub(super) async fn renew_claim(
        &self,
        renewal: &RenewClaim,
        asked: Option<Asked>,
        limit: Instant,
    ) -> Result<RenewOutcome, Failure> {
        let Some(ledger) = &self.ledger else {
            return self.store.renew_claim(renewal, asked, limit).await;
        };
        apart(|| self.renew_with(ledger, renewal, asked, limit)).await
    }

    async fn renew_with(
        &self,
        ledger: &Ledger,
        renewal: &RenewClaim,
        asked: Option<Asked>,
        limit: Instant,
    ) -> Result<RenewOutcome, Failure> {
        self.tell_ledger(ledger, &renewal.id, limit).await?;
        faults::point("renew.before-ledger").await;
        let keeper = asked.map(|asked| self.store.keeper(asked));
        let (outcome, record) = ledger.renew_claim(renewal, keeper.as_ref(), limit).await?;
        let concerned = Concerned {
            waits_here: false,
            asked,
        };
        faults::point("renew.before-mirror").await;
        self.mirror(&renewal.id, &record, concerned).await;
        faults::point("renew.after-mirror").await;
        Ok(outcome)
    }

    /// Stores the result of the work.
    pub(super) async fn complete(
        &self,
        completion: &Complete,
        limit: Instant,
    ) -> Result<CompleteOutcome, Failure> {
        let Some(ledger) = &self.ledger else {
            return self.store.complete(completion, limit).await;
        };
        apart(|| self.complete_with(ledger, completion, limit)).await
    }

    async fn complete_with(
        &self,
        ledger: &Ledger,
        completion: &Complete,
        limit: Instant,
    ) -> Result<CompleteOutcome, Failure> {
        self.tell_ledger(ledger, &completion.id, limit).await?;
        faults::point("complete.before-ledger").await;
        let (outcome, record) = ledger.complete(completion, limit).await?;
        faults::point("complete.before-mirror").await;
        self.mirror(&completion.id, &record, Concerned::default())
            .await;
        faults::point("complete.after-mirror").await;
        Ok(outcome)
    }

    /// The highest fencing token that a receipt can name.
    pub(super) async fn highest_fencing_token(&self, limit: Instant) -> Result<i64, Failure> {
        match &self.ledger {
            Some(ledger) => ledger.highest_fencing_token(limit).await,
            None => self.store.highest_fencing_token(limit).await,
        }
    }

    /// Gives a claim up.
    pub(super) async fn abandon(
        &self,
        abandonment: &Abandon,
        limit: Instant,
    ) -> Result<AbandonOutcome, Failure> {
        let Some(ledger) = &self.ledger else {
            return self.store.abandon(abandonment, limit).await;
        };
        apart(|| self.abandon_with(ledger, abandonment, limit)).await
    }

    async fn abandon_with(
        &self,
        ledger: &Ledger,
        abandonment: &Abandon,
        limit: Instant,
    ) -> Result<AbandonOutcome, Failure> {
        self.tell_ledger(ledger, &abandonment.id, limit).await?;
        faults::point("abandon.before-ledger").await;
        let (outcome, record) = ledger.abandon(abandonment, limit).await?;
        faults::point("abandon.before-mirror").await;
        self.mirror(&abandonment.id, &record, Concerned::default())
            .await;
        faults::point("abandon.after-mirror").await;
        Ok(outcome)
    }

    /// Takes back the grant that the call named `nonce` created, unless somebody has heard of it.
    pub(super) async fn undo_claim(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        nonce: &Nonce,
        limit: Instant,
    ) -> Result<(), Failure> {
        let Some(ledger) = &self.ledger else {
            return self.store.undo_claim(id, token, nonce, limit).await;
        };
        faults::point("undo.before-ledger").await;
        let record = ledger.undo_claim(id, token, nonce, limit).await?;
        faults::point("undo.before-mirror").await;
        self.mirror(id, &record, Concerned::default()).await;
        faults::point("undo.after-mirror").await;
        Ok(())
    }

    /// Looks whether a claim in flight still is, and has this service told when it ends. Returns when its lease is over at
    /// the latest, seen from now; none where it has ended.
    pub(super) async fn watch_claim(
        &self,
        id: &ClaimId,
        limit: Instant,
    ) -> Result<Option<Duration>, Failure> {
        let Some(ledger) = &self.ledger else {
            return self.store.watch_claim(id, limit).await;
        };
        if self.store.seems_up() {
            match self.store.watch_claim(id, self.soon(limit)).await {
                Err(Failure::StoreUnavailable { .. }) => {}
                watched => return watched,
            }
        }
        let limit = Instant::now() + ledger.timeout();
        let record = ledger.look(id, limit).await?;
        Ok(record.and_then(|record| record.lease_left()))
    }

    /// What an operator sees of a key; `None` where it is not known.
    pub(super) async fn get_claim(
        &self,
        id: &ClaimId,
        limit: Instant,
    ) -> Result<Option<ClaimInfo>, Failure> {
        let Some(ledger) = &self.ledger else {
            return self.store.get_claim(id, limit).await;
        };
        self.tell_ledger(ledger, id, limit).await?;
        ledger.get_claim(id, limit).await
    }

    /// A page of claims.
    pub(super) async fn list_claims(
        &self,
        list: &ListClaims,
        limit: Instant,
    ) -> Result<Page<ClaimInfo>, Failure> {
        match &self.ledger {
            Some(ledger) => ledger.list_claims(list, limit).await,
            None => self.store.list_claims(list, limit).await,
        }
    }

    /// Settles a claim whose holder no longer does. Says as well what Redis has yet to hear where it still has what that took away.
    pub(super) async fn resolve_claim(
        &self,
        request: &ResolveClaim,
        limit: Instant,
    ) -> Result<(Resolved, Option<Record>), Failure> {
        let Some(ledger) = &self.ledger else {
            return Ok((self.store.resolve_claim(request, limit).await?, None));
        };
        self.tell_ledger(ledger, &request.id, limit).await?;
        let (resolved, record) = ledger.resolve_claim(request, limit).await?;
        let is_copied = self
            .mirror(&request.id, &record, Concerned::default())
            .await;
        let was_completed = |claim: &ClaimInfo| claim.state == ClaimState::Completed;
        let takes_away = !matches!(request.resolution, Resolution::Complete(_))
            || resolved.before.as_ref().is_some_and(was_completed);
        if resolved.resolved && takes_away && !is_copied {
            // In a moment all services know that they must not take the word of Redis for it.
            tokio::time::sleep(ledger::WATCHED_EVERY * 2).await;
            return Ok((resolved, Some(record)));
        }
        Ok((resolved, None))
    }

    /// Has Redis hear what the ledger said of a claim.
    pub(super) async fn tell_redis(
        &self,
        id: &ClaimId,
        record: &Record,
        limit: Instant,
    ) -> Result<(), Failure> {
        let concerned = Concerned::default();
        self.store.mirror_claim(id, record, concerned, limit).await
    }

    /// Copies to Redis what the ledger says. Returns whether that was done.
    async fn mirror(&self, id: &ClaimId, record: &Record, concerned: Concerned) -> bool {
        if record.version == 0 {
            return false;
        }
        if self.store.seems_up() {
            let limit = Instant::now() + self.store.short_timeout();
            match self.store.mirror_claim(id, record, concerned, limit).await {
                Ok(()) => return true,
                Err(failure) => {
                    tracing::debug!(?failure, "could not copy to redis what the ledger says");
                }
            }
        }
        false
    }

    /// Has the ledger hear of what Redis alone knows of a claim. Once all of it has been imported there is nothing left.
    async fn tell_ledger(
        &self,
        ledger: &Ledger,
        id: &ClaimId,
        limit: Instant,
    ) -> Result<(), Failure> {
        if self.is_imported() {
            return Ok(());
        }
        self.adopt(ledger, id, limit).await
    }

    async fn adopt(&self, ledger: &Ledger, id: &ClaimId, limit: Instant) -> Result<(), Failure> {
        let lost_before = self
            .lost_before
            .get_or_try_init(|| ledger.lost_before(limit));
        let lost_before = *lost_before.await?;
        // A second time where a service without the ledger completed it meanwhile.
        for _ in 0..2 {
            let Some(known) = self.store.export_claim(id, lost_before, limit).await? else {
                break;
            };
            let record = ledger.adopt(id, &known, limit).await?;
            self.mirror(id, &record, Concerned::default()).await;
            if known.version > 0 {
                break;
            }
        }
        Ok(())
    }

    fn is_imported(&self) -> bool {
        *self.is_imported.borrow()
    }

    /// Whether claims can be answered while Redis is away: a ledger decides, and has heard of all that Redis knew.
    pub(super) fn can_do_without_redis(&self) -> watch::Receiver<bool> {
        self.is_imported.subscribe()
    }

    /// Redis cannot be asked: the ledger knows enough, unless something may be in Redis that it has not heard of.
    fn go_on_without_redis(&self, failure: Failure) -> Result<(), Failure> {
        match failure {
            Failure::StoreUnavailable { .. } if self.is_imported() => Ok(()),
            failure => Err(failure),
        }
    }

    /// By when Redis has to answer for the ledger to have time left.
    fn soon(&self, limit: Instant) -> Instant {
        if self.is_imported() {
            limit.min(Instant::now() + self.store.short_timeout())
        } else {
            limit
        }
    }
}
