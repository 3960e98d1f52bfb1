//! Authenticates callers, and reloads the credentials file when it changes.

use super::credentials::Credentials;
use super::credentials_file::{self, ParseError};
use super::identity::{Caller, Identity, Rejection};
use super::keys::KeySourceError;
use super::{Contents, PresentedCredentials, ReadError, WatchedFiles};
use arc_swap::ArcSwap;
use claimlock_domain::permit::Permit;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// Operators filter on this target, so it does not follow the module path.
const LOG_TARGET: &str = "claimlock::access::gate";

/// An error loading the credentials file.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The file cannot be read.
    #[error(transparent)]
    Unreadable(#[from] ReadError),
    /// The file is invalid.
    #[error("{}, {wrong}", path.display())]
    Wrong {
        /// The file's path.
        path: PathBuf,
        /// The parse error.
        wrong: ParseError,
    },
    /// A JWT issuer's keys cannot be loaded.
    #[error("cannot load JWKS: {0}")]
    NoKeys(#[from] KeySourceError),
}

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Authenticates callers against the active credentials. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Authenticator(Arc<Inner>);

struct Inner {
    anonymous: Arc<Identity>,
    /// `None` if authentication is disabled.
    source: Option<CredentialSource>,
}

struct CredentialSource {
    active: Arc<ArcSwap<Credentials>>,
    _reloader: AbortOnDropHandle<()>,
    is_ready: watch::Receiver<bool>,
    _startup: AbortOnDropHandle<()>,
}

impl Authenticator {
    /// Disables authentication: every caller has all permissions.
    pub(crate) fn open() -> Self {
        Self(Arc::new(Inner {
            anonymous: Arc::new(Identity::without_credential(Permit::everything())),
            source: None,
        }))
    }

    /// Requires a credential from the file at `path`, which is reloaded when it changes.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or invalid.
    pub(crate) fn guarded(path: PathBuf) -> Result<Self, CredentialsError> {
        let (files, contents) = WatchedFiles::open(vec![path.clone()])?;
        let credentials = read(&path, &contents, &Credentials::default())?;
        tracing::info!(
            target: LOG_TARGET,
            credentials = credentials.count(),
            "authentication enabled"
        );
        let (ready, is_ready) = watch::channel(credentials.unloaded_keys().is_none());
        let active = Arc::new(ArcSwap::from_pointee(credentials));
        let reloader = tokio::spawn(reload_loop(path, files, active.clone()));
        let startup = tokio::spawn(wait_for_keys(active.clone(), ready));
        Ok(Self(Arc::new(Inner {
            anonymous: Arc::new(Identity::without_credential(Permit::nothing())),
            source: Some(CredentialSource {
                active,
                _reloader: AbortOnDropHandle::new(reloader),
                is_ready,
                _startup: AbortOnDropHandle::new(startup),
            }),
        })))
    }

    /// Identifies the caller, or says whether a JWKS refresh may resolve the failure. An expired
    /// credential may be returned, but fails every permission check.
    pub(crate) fn identify(
        &self,
        presented: PresentedCredentials<'_>,
    ) -> Result<Caller, Rejection> {
        match &self.0.source {
            None => Ok(self.anonymous()),
            Some(source) => source.active.load().find(presented),
        }
    }

    /// Becomes true once every JWKS URL has been fetched, and stays true: an issuer's outage or a
    /// mistake in a reloaded file would otherwise take all replicas out of service at once.
    pub(crate) fn watch_ready(&self) -> watch::Receiver<bool> {
        match &self.0.source {
            None => watch::channel(true).1,
            Some(source) => source.is_ready.clone(),
        }
    }

    /// The caller for methods that need no authentication.
    pub(crate) fn anonymous(&self) -> Caller {
        Caller(self.0.anonymous.clone())
    }
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0.source {
            None => "Authenticator(disabled)",
            Some(_) => "Authenticator(enabled)",
        })
    }
}

fn read(
    path: &Path,
    contents: &Contents,
    before: &Credentials,
) -> Result<Credentials, CredentialsError> {
    let read = credentials_file::read(&contents[0]).map_err(|wrong| CredentialsError::Wrong {
        path: path.to_owned(),
        wrong,
    })?;
    Ok(Credentials::rebuild(before, read)?)
}

/// Signals `ready` once all keys are loaded. Removing an unreachable issuer also ends the wait.
async fn wait_for_keys(active: Arc<ArcSwap<Credentials>>, ready: watch::Sender<bool>) {
    let unloaded = || active.load().unloaded_keys();
    while let Some(refresh) = unloaded() {
        refresh.wait().await;
    }
    ready.send_replace(true);
}

/// Replaces the active credentials whenever the file changes.
async fn reload_loop(path: PathBuf, mut files: WatchedFiles, active: Arc<ArcSwap<Credentials>>) {
    // Contents to retry because a file they refer to was unusable; it may appear shortly.
    let mut to_retry = None;
    loop {
        let contents = match to_retry.take() {
            None => files.changed().await,
            Some(same) => {
                let changed = tokio::time::timeout(RETRY_INTERVAL, files.changed());
                changed.await.unwrap_or(same)
            }
        };
        let before = active.load_full();
        match read(&path, &contents, &before) {
            Ok(now) => {
                let now = Arc::new(now);
                active.store(now.clone());
                let revoked = before.revoke_missing_from(&now);
                tracing::info!(
                    target: LOG_TARGET,
                    credentials = now.count(),
                    withdrawn = revoked.join(" "),
                    "credentials reloaded"
                );
            }
            Err(error) => {
                tracing::error!(target: LOG_TARGET, %error, "credentials reload failed; keeping the previous credentials");
                to_retry = matches!(error, CredentialsError::NoKeys(_)).then_some(contents);
            }
        }
    }
}
