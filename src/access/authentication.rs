//! Lets callers in, by the credentials in force at that moment.

use super::credentials::{Caller, Credentials, Pass};
use super::credentials_file::{self, Wrong};
use super::keys::NoKeys;
use super::{Contents, Presented, Unreadable, WatchedFiles};
use crate::domain::failure::Failure;
use crate::domain::permit::Permit;
use arc_swap::ArcSwap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// Operators filter on this target, so it does not follow the module path.
const LOG_TARGET: &str = "claimlock::access::gate";

/// Why no credentials could be had from a file.
#[derive(Debug, thiserror::Error)]
pub enum BadCredentials {
    /// It cannot be read.
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    /// It is not as it has to be.
    #[error("{}, {wrong}", path.display())]
    Wrong {
        /// Which file.
        path: PathBuf,
        /// What is wrong in it.
        wrong: Wrong,
    },
    /// The keys of an issuer that it names cannot be had.
    #[error("keys of an issuer: {0}")]
    NoKeys(#[from] NoKeys),
}

const LACKING_READ_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// Holds callers against the credentials in force. Cheap to clone.
#[derive(Clone)]
pub struct Gate(Arc<Inner>);

struct Inner {
    /// Of those who need no credential.
    anybody: Arc<Pass>,
    /// None where nobody needs one.
    guard: Option<Guard>,
}

struct Guard {
    in_force: Arc<ArcSwap<Credentials>>,
    _reading: AbortOnDropHandle<()>,
}

impl Gate {
    /// Lets everybody in.
    pub fn open() -> Self {
        Self(Arc::new(Inner {
            anybody: Arc::new(Pass::without_credential(Permit::everything())),
            guard: None,
        }))
    }

    /// Lets those in who have a credential of this file, as it is at each time.
    ///
    /// # Errors
    ///
    /// When it cannot be read, or has a line that is wrong.
    pub fn guarded(path: PathBuf) -> Result<Self, BadCredentials> {
        let (files, contents) = WatchedFiles::open(vec![path.clone()])?;
        let credentials = read(&path, &contents, &Credentials::default())?;
        tracing::info!(
            target: LOG_TARGET,
            credentials = credentials.count(),
            "callers need a credential"
        );
        let in_force = Arc::new(ArcSwap::from_pointee(credentials));
        let reading = tokio::spawn(read_again(path, files, in_force.clone()));
        Ok(Self(Arc::new(Inner {
            anybody: Arc::new(Pass::without_credential(Permit::nothing())),
            guard: Some(Guard {
                in_force,
                _reading: AbortOnDropHandle::new(reading),
            }),
        })))
    }

    /// Who asks. Its credential may have expired, and then allows nothing.
    ///
    /// # Errors
    ///
    /// When no credential in force is presented.
    pub fn recognise(&self, presented: Presented<'_>) -> Result<Caller, Failure> {
        match &self.0.guard {
            None => Ok(self.passer_by()),
            Some(guard) => {
                let known = guard.in_force.load().find(presented);
                known.ok_or(Failure::CredentialInvalid)
            }
        }
    }

    /// Ready when it is worth to ask once more about somebody who was not recognised.
    pub fn keys_to_come(
        &self,
        presented: Presented<'_>,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        let guard = self.0.guard.as_ref()?;
        guard.in_force.load().keys_to_come(presented)
    }

    /// Who asks for what is open to everybody, and is asked for nothing.
    pub fn passer_by(&self) -> Caller {
        Caller(self.0.anybody.clone())
    }
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0.guard {
            None => "Gate(open)",
            Some(_) => "Gate(guarded)",
        })
    }
}

fn read(
    path: &Path,
    contents: &Contents,
    before: &Credentials,
) -> Result<Credentials, BadCredentials> {
    let read = credentials_file::read(&contents[0]).map_err(|wrong| BadCredentials::Wrong {
        path: path.to_owned(),
        wrong,
    })?;
    Ok(Credentials::after(before, read)?)
}

/// Puts in force what the file has, each time that it is something else.
async fn read_again(path: PathBuf, mut files: WatchedFiles, in_force: Arc<ArcSwap<Credentials>>) {
    // What could not be used for want of another file, which may come a moment later.
    let mut lacking = None;
    loop {
        let contents = match lacking.take() {
            None => files.changed().await,
            Some(same) => {
                let changed = tokio::time::timeout(LACKING_READ_AGAIN_AFTER, files.changed());
                changed.await.unwrap_or(same)
            }
        };
        let before = in_force.load_full();
        match read(&path, &contents, &before) {
            Ok(now) => {
                let now = Arc::new(now);
                in_force.store(now.clone());
                let withdrawn = before.withdraw_what_is_not_in(&now);
                tracing::info!(
                    target: LOG_TARGET,
                    credentials = now.count(),
                    withdrawn = withdrawn.join(" "),
                    "credentials read again"
                );
            }
            Err(error) => {
                tracing::error!(target: LOG_TARGET, %error, "credentials stay as they were: the file cannot be used");
                lacking = matches!(error, BadCredentials::NoKeys(_)).then_some(contents);
            }
        }
    }
}
