//! The former names of methods.

use crate::access::{Authenticator, Caller, PresentedCredentials};
use crate::coordinator::{Grant, QuotaGuard, Quotas};
use crate::domain::clock::Clock;
use crate::domain::clock_skew::{ClockSampler, ClockSkew};
use crate::domain::encryption::Encryptor;
use crate::domain::failure::Failure;
use crate::domain::lease::{LeaseName, LossReason};
use crate::domain::name::ClaimId;
use crate::domain::page::Position;
use crate::domain::record::Record;
use crate::domain::token::ClaimToken;
use crate::ledger::{Ledger, MigrateError, Schema};
use crate::metrics::{ConnectionRejection, Metrics};
use crate::rpc::ConnectionSlot;
use crate::store::{LeaseStatus, Store};
use crate::trace::Call;
use std::time::{Duration, Instant};

impl Authenticator {
    #[deprecated(note = "renamed to `authenticate`")]
    #[doc(hidden)]
    pub fn recognise(&self, presented: PresentedCredentials<'_>) -> Result<Caller, Failure> {
        self.authenticate(presented)
    }

    #[deprecated(note = "renamed to `pending_key_refresh`")]
    #[doc(hidden)]
    pub fn keys_to_come(
        &self,
        presented: PresentedCredentials<'_>,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        self.pending_key_refresh(presented)
    }

    #[deprecated(note = "renamed to `anonymous`")]
    #[doc(hidden)]
    pub fn passer_by(&self) -> Caller {
        self.anonymous()
    }
}

impl Caller {
    #[deprecated(note = "renamed to `check_valid`")]
    #[doc(hidden)]
    pub fn is_good(&self) -> Result<(), Failure> {
        self.check_valid()
    }
}

impl Grant {
    #[deprecated(note = "renamed to `mark_delivered`")]
    #[doc(hidden)]
    pub fn heard(self) {
        self.mark_delivered();
    }
}

impl Quotas {
    #[deprecated(note = "renamed to `enter_cross_tenant_read`")]
    #[doc(hidden)]
    pub fn look_at_all(&self, credential: &str) -> Result<Option<QuotaGuard>, Failure> {
        self.enter_cross_tenant_read(credential)
    }
}

impl Clock {
    #[deprecated(note = "renamed to `recently_unavailable`")]
    #[doc(hidden)]
    pub fn was_away(&self) -> bool {
        self.recently_unavailable()
    }
}

impl ClockSampler {
    #[deprecated(note = "renamed to `skew`")]
    #[doc(hidden)]
    pub fn seen(&self) -> Option<ClockSkew> {
        self.skew()
    }
}

impl Encryptor {
    #[deprecated(note = "renamed to `has_key_for`")]
    #[doc(hidden)]
    pub fn knows(&self, stored: &[u8]) -> bool {
        self.has_key_for(stored)
    }

    #[deprecated(note = "renamed to `log_hash`")]
    #[doc(hidden)]
    pub fn logged(&self, parts: &[&str]) -> String {
        self.log_hash(parts)
    }

    #[deprecated(note = "renamed to `all_log_hashes`")]
    #[doc(hidden)]
    pub fn logged_ever(&self, parts: &[&str]) -> Vec<String> {
        self.all_log_hashes(parts)
    }
}

impl Ledger {
    #[deprecated(note = "renamed to `lease_status`")]
    #[doc(hidden)]
    pub async fn look_at(
        &self,
        id: &ClaimId,
        token: &ClaimToken,
        deadline: Instant,
    ) -> Result<(Result<Duration, LossReason>, Record), Failure> {
        self.lease_status(id, token, deadline).await
    }

    #[deprecated(note = "renamed to `get_record`")]
    #[doc(hidden)]
    pub async fn look(&self, id: &ClaimId, deadline: Instant) -> Result<Option<Record>, Failure> {
        self.get_record(id, deadline).await
    }
}

impl Schema {
    #[deprecated(note = "renamed to `prepare_with_retry`")]
    #[doc(hidden)]
    pub async fn prepare_at_last(&self, may_migrate: bool) -> Result<(), MigrateError> {
        self.prepare_with_retry(may_migrate).await
    }
}

impl Metrics {
    #[deprecated(note = "renamed to `connection_rejected`")]
    #[doc(hidden)]
    pub fn turned_away(&self, how: ConnectionRejection) {
        self.connection_rejected(how);
    }
}

impl ConnectionSlot {
    #[deprecated(note = "renamed to `caused_eviction`")]
    #[doc(hidden)]
    pub fn was_anothers(&self) -> bool {
        self.caused_eviction()
    }
}

impl Store {
    #[deprecated(note = "renamed to `encryptor`")]
    #[doc(hidden)]
    pub fn sealer(&self) -> &Encryptor {
        self.encryptor()
    }

    #[deprecated(note = "renamed to `scan_claim_ids`")]
    #[doc(hidden)]
    pub async fn claims_known(
        &self,
        from: &Position,
        deadline: Instant,
    ) -> Result<(Vec<ClaimId>, Position), Failure> {
        self.scan_claim_ids(from, deadline).await
    }

    #[deprecated(note = "renamed to `wait_for_clock`")]
    #[doc(hidden)]
    pub async fn knows_the_time(&self, deadline: Instant) {
        self.wait_for_clock(deadline).await
    }

    #[deprecated(note = "renamed to `lease_status`")]
    #[doc(hidden)]
    pub async fn look_at_lease(
        &self,
        stream: u64,
        lease: &LeaseName,
        deadline: Instant,
    ) -> Result<LeaseStatus, Failure> {
        self.lease_status(stream, lease, deadline).await
    }
}

impl Call {
    #[deprecated(note = "renamed to `record_status`")]
    #[doc(hidden)]
    pub fn answered(&self, code: &'static str, failed: bool) {
        self.record_status(code, failed);
    }
}
