//! Loads and refreshes JWT issuers' public keys (JWKS) from a file or URL.

mod fetch;
mod set;

pub(crate) use fetch::FetchError;
pub(crate) use set::JwksError;
pub(super) use set::Key;

use super::{ReadError, WatchedFiles};
use jsonwebtoken::Algorithm;
use set::KeySet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;
use url::Url;

/// A key that the issuer revokes is still accepted for up to this long.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Minimum delay between fetches, even after failures or tokens with unknown keys.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(5);

/// The source of an issuer's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeySource {
    File(PathBuf),
    Url(Arc<Remote>),
}

/// A JWKS endpoint.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Remote {
    /// Must be HTTPS: an attacker who can replace the keys in transit can forge any token.
    pub(super) url: Url,
    /// Trusted CA certificates in PEM. Defaults to the system trust store.
    pub(super) ca_file: Option<PathBuf>,
    /// A bearer token to send to the endpoint.
    pub(super) token_file: Option<PathBuf>,
}

/// Omits the user info and query, which may contain secrets, so that the URL can be logged.
impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = self.url.origin().ascii_serialization();
        write!(f, "{origin}{}", self.url.path())
    }
}

/// A local configuration error that prevents loading an issuer's keys.
#[derive(Debug, thiserror::Error)]
pub enum KeySourceError {
    /// The file cannot be read.
    #[error(transparent)]
    Unreadable(#[from] ReadError),
    /// The file is not a usable JWKS.
    #[error("{}: {why}", path.display())]
    Bad {
        /// The file's path.
        path: PathBuf,
        /// The parse error.
        why: JwksError,
    },
    /// The CA certificates or token needed for fetching cannot be loaded.
    #[error(transparent)]
    Remote(#[from] FetchError),
}

/// How long a request waits for a refresh: the delay before the next fetch plus its timeout.
const MAX_WAIT: Duration = MIN_FETCH_INTERVAL.saturating_add(fetch::TIMEOUT);
/// Maximum requests waiting for a refresh, since forged key IDs also wait. Others must retry.
const MAX_WAITERS: usize = 1000;

/// One issuer's keys, refreshed in the background until dropped.
#[derive(Debug)]
pub(super) struct Keys {
    pub(super) origin: KeySource,
    cache: Arc<KeyCache>,
    _reloader: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct KeyCache {
    /// Published after every fetch attempt, including failed ones.
    state: watch::Sender<KeyState>,
    /// Signalled when a token uses an unknown key.
    missed: Notify,
}

#[derive(Debug, Default)]
struct KeyState {
    /// `None` until the first successful load.
    keys: Option<Arc<KeySet>>,
    /// Whether the latest fetch succeeded.
    is_current: bool,
}

/// The fetch status of a JWKS URL at one moment, and a subscription to the next fetch.
#[derive(Debug)]
pub(crate) struct KeyRefresh {
    next: watch::Receiver<KeyState>,
    was_current: bool,
    can_wait: bool,
}

impl KeyRefresh {
    /// Whether the latest fetch succeeded. If not, an unknown key may well be valid.
    pub(crate) fn was_current(&self) -> bool {
        self.was_current
    }

    /// Returns a future that waits for the next fetch attempt, up to [`MAX_WAIT`], or `None` if too
    /// many requests are waiting.
    pub(crate) fn try_wait(self) -> Option<impl Future<Output = ()> + Send + use<>> {
        self.can_wait.then(|| self.wait())
    }

    pub(super) async fn wait(mut self) {
        // The channel closes if the issuer is removed.
        let _ = tokio::time::timeout(MAX_WAIT, self.next.changed()).await;
    }
}

impl Keys {
    /// Reads the file or starts fetching. An unreachable URL is retried indefinitely.
    ///
    /// # Errors
    ///
    /// Fails only on local configuration errors.
    pub(super) fn open(origin: KeySource) -> Result<Self, KeySourceError> {
        let cache = Arc::new(KeyCache::default());
        let reloader = match &origin {
            KeySource::File(path) => {
                let (files, contents) = WatchedFiles::open(vec![path.clone()])?;
                let read = KeySet::parse(&contents[0], &KeySet::default());
                let keys = read.map_err(|why| KeySourceError::Bad {
                    path: path.clone(),
                    why,
                })?;
                cache.publish(Some(keys));
                tokio::spawn(reload_loop(path.clone(), files, cache.clone()))
            }
            KeySource::Url(remote) => {
                fetch::FetchConfig::read(remote)?;
                tokio::spawn(refresh_loop(remote.clone(), cache.clone()))
            }
        };
        Ok(Self {
            origin,
            cache,
            _reloader: AbortOnDropHandle::new(reloader),
        })
    }

    /// Finds a key by ID and algorithm. A miss triggers an early fetch.
    pub(super) fn find(&self, id: Option<&str>, algorithm: Algorithm) -> Option<Arc<Key>> {
        let found = self.cache.keys().find(id, algorithm);
        if found.is_none() {
            self.cache.missed.notify_one();
        }
        found
    }

    /// Whether the keys have ever been loaded.
    pub(super) fn is_loaded(&self) -> bool {
        self.cache.state.borrow().keys.is_some()
    }

    /// Subscribes to the next fetch. Call it before inspecting the keys, so that a fetch in between
    /// is not missed. Returns `None` if the keys come from a file.
    pub(super) fn subscribe(&self) -> Option<KeyRefresh> {
        matches!(self.origin, KeySource::Url(_)).then(|| {
            let mut next = self.cache.state.subscribe();
            let was_current = next.borrow_and_update().is_current;
            KeyRefresh {
                next,
                was_current,
                can_wait: self.cache.state.receiver_count() <= MAX_WAITERS,
            }
        })
    }
}

async fn reload_loop(path: PathBuf, mut files: WatchedFiles, cache: Arc<KeyCache>) {
    loop {
        let contents = files.changed().await;
        match KeySet::parse(&contents[0], &cache.keys()) {
            Ok(keys) => {
                tracing::info!(file = %path.display(), keys = keys.len(), "JWKS reloaded");
                cache.publish(Some(keys));
            }
            Err(error) => {
                tracing::error!(file = %path.display(), %error, "JWKS reload failed; keeping the previous keys");
            }
        }
    }
}

async fn refresh_loop(remote: Arc<Remote>, cache: Arc<KeyCache>) {
    let mut last_succeeded = None;
    loop {
        let fetched = cache.fetch(&remote).await;
        let url = tracing::field::display(&remote);
        match &fetched {
            Ok(keys) if last_succeeded != Some(true) => {
                tracing::info!(url, keys, "JWKS fetched");
            }
            Err(error) if last_succeeded != Some(false) => {
                let known = cache.keys().len();
                tracing::warn!(
                    url,
                    error,
                    known,
                    "JWKS fetch failed; accepting only tokens signed with cached keys"
                );
            }
            _ => {}
        }
        last_succeeded = Some(fetched.is_ok());
        tokio::time::sleep(MIN_FETCH_INTERVAL).await;
        let next = match fetched {
            Ok(_) => REFRESH_INTERVAL - MIN_FETCH_INTERVAL,
            Err(_) => Duration::ZERO,
        };
        tokio::select! {
            () = tokio::time::sleep(next) => {}
            () = cache.missed.notified() => {}
        }
    }
}

impl KeyCache {
    fn keys(&self) -> Arc<KeySet> {
        self.state.borrow().keys.clone().unwrap_or_default()
    }

    /// Records a load attempt. `None` is a failure, which keeps the previous keys.
    fn publish(&self, loaded: Option<KeySet>) {
        self.state.send_modify(|state| {
            state.is_current = loaded.is_some();
            state.keys = loaded.map(Arc::new).or(state.keys.take());
        });
    }

    /// Fetches the keys once and returns their count. Keeps the previous keys on failure.
    async fn fetch(&self, remote: &Arc<Remote>) -> Result<usize, String> {
        let fetched = fetch::fetch(remote).await;
        let before = self.keys();
        let read = fetched
            .map_err(|error| error.to_string())
            .and_then(|text| KeySet::parse(&text, &before).map_err(|error| error.to_string()));
        let known = read.as_ref().map(KeySet::len).map_err(Clone::clone);
        self.publish(read.ok());
        known
    }
}
