//! Authenticated callers, and the validity of their credentials.

use super::keys::KeyRefresh;
use claimlock_domain::failure::Failure;
use claimlock_domain::permit::{Permit, Role};
use std::fmt;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Why a caller was not identified.
#[derive(Debug)]
pub(crate) enum Rejection {
    /// The credential is missing or invalid.
    Invalid,
    /// The JWT's signing key is not among those fetched so far. The issuer may have just added it.
    UnknownKey(KeyRefresh),
}

/// A caller's permissions and their validity.
#[derive(Debug)]
pub(super) struct Identity {
    permit: Permit,
    /// The credential's expiry time, which a reload can change. Revocation sets it to the epoch.
    /// `None` for anonymous callers.
    expiry: Option<Arc<watch::Sender<Option<SystemTime>>>>,
    /// The expiry time of the presented JWT or certificate.
    presented_until: Option<SystemTime>,
    /// Cancelled when the JWT's signing key is revoked.
    key_revoked: Option<CancellationToken>,
}

impl Identity {
    pub(super) fn new(permit: Permit, expires: Option<SystemTime>) -> Self {
        Self {
            permit,
            expiry: Some(Arc::new(watch::Sender::new(expires))),
            presented_until: None,
            key_revoked: None,
        }
    }

    pub(super) fn without_credential(permit: Permit) -> Self {
        Self {
            permit,
            expiry: None,
            presented_until: None,
            key_revoked: None,
        }
    }

    /// Derives the identity of one caller that matches this rule. Revoking the rule revokes it too.
    pub(super) fn narrowed(
        &self,
        permit: Permit,
        until: Option<SystemTime>,
        key_revoked: Option<CancellationToken>,
    ) -> Self {
        Self {
            permit,
            expiry: self.expiry.clone(),
            presented_until: until,
            key_revoked,
        }
    }

    pub(super) fn permit(&self) -> &Permit {
        &self.permit
    }

    pub(super) fn is_expired(&self) -> bool {
        let is_key_revoked = self
            .key_revoked
            .as_ref()
            .is_some_and(CancellationToken::is_cancelled);
        let credential = self.expiry.as_ref().and_then(|expiry| *expiry.borrow());
        is_key_revoked || is_expired(self.until(credential))
    }

    pub(super) fn expire_at(&self, expires: Option<SystemTime>) {
        if let Some(expiry) = &self.expiry {
            expiry.send_if_modified(|now| std::mem::replace(now, expires) != expires);
        }
    }

    pub(super) fn revoke(&self) {
        self.expire_at(Some(UNIX_EPOCH));
    }

    /// The earlier of the credential's expiry and that of the presented JWT or certificate.
    fn until(&self, credential: Option<SystemTime>) -> Option<SystemTime> {
        credential.into_iter().chain(self.presented_until).min()
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "credentials expire by wall-clock time, which does not affect claim or lock state"
)]
pub(super) fn now() -> SystemTime {
    SystemTime::now()
}

fn is_expired(until: Option<SystemTime>) -> bool {
    until.is_some_and(|until| now() >= until)
}

/// The authenticated or anonymous sender of a request. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Caller(pub(super) Arc<Identity>);

impl Caller {
    /// The credential's name, or `None` for an anonymous caller.
    pub(crate) fn credential(&self) -> Option<&Arc<str>> {
        self.0.expiry.as_ref().map(|_| self.0.permit.name())
    }

    /// Whether the caller has a credential, which may expire or be revoked mid-request.
    pub(crate) fn has_credential(&self) -> bool {
        self.0.expiry.is_some()
    }

    /// The caller's permissions while its credential is valid.
    pub(crate) fn permit(&self) -> &Permit {
        &self.0.permit
    }

    /// Checks that the credential is still valid.
    ///
    /// # Errors
    ///
    /// Fails if it has expired or was revoked.
    pub(crate) fn check_valid(&self) -> Result<(), Failure> {
        match self.0.is_expired() {
            true => Err(Failure::CredentialInvalid),
            false => Ok(()),
        }
    }

    /// Checks that the caller has `role` for `tenant`, and fills in `tenant` if it is empty.
    ///
    /// # Errors
    ///
    /// Fails if permission is denied or the credential is no longer valid.
    pub(crate) fn admit(&self, role: Role, tenant: &mut String) -> Result<(), Failure> {
        self.check_valid()?;
        self.0.permit.admit(role, tenant)
    }

    /// Checks that the caller has `role`, regardless of tenant.
    ///
    /// # Errors
    ///
    /// Fails if permission is denied or the credential is no longer valid.
    pub(crate) fn has(&self, role: Role) -> Result<(), Failure> {
        self.check_valid()?;
        self.0.permit.has(role)
    }

    /// Waits until the credential expires or is revoked.
    pub(crate) async fn ended(&self) {
        let Some(expiry) = &self.0.expiry else {
            return std::future::pending().await;
        };
        let mut expiry = expiry.subscribe();
        loop {
            let until = self.0.until(*expiry.borrow_and_update());
            if is_expired(until) {
                return;
            }
            let expired = async {
                match until.map(|until| until.duration_since(now())) {
                    Some(left) => tokio::time::sleep(left.unwrap_or_default()).await,
                    None => std::future::pending().await,
                }
            };
            let key_revoked = async {
                match &self.0.key_revoked {
                    Some(key_revoked) => key_revoked.cancelled().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = expiry.changed() => {}
                () = expired => {}
                () = key_revoked => return,
            }
        }
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Caller({:?})", self.0.permit.name())
    }
}
