//! Per-request metadata: the bearer token, optionally reloaded from a file, and `traceparent`.

use crate::internal::text_file;
use crate::settings::BadSettings;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// Makes the server drain waits and streams before a proxy can time them out.
pub(crate) const RESUMABLE: &str = "claimlock-resumable";

/// How often the token file is reread. The read blocks, so the file should be small and local.
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

type Value = MetadataValue<Ascii>;

/// A `traceparent` and a `tracestate`.
pub(crate) type TraceHeaders = [Option<Value>; 2];
pub(crate) const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];

/// Trace headers come from the application's callers, and a huge one would fail the call.
pub(crate) fn trace_header(value: &str) -> Option<Value> {
    (1..=512)
        .contains(&value.len())
        .then(|| value.parse().ok())?
}

/// The headers added to every request.
pub(crate) struct CallMetadata {
    authorization: Option<Authorization>,
    pub(crate) traceparent: Option<Value>,
}

enum Authorization {
    Fixed(Value),
    InFile(PathBuf, Mutex<CachedToken>),
}

#[derive(Clone)]
struct CachedToken {
    value: Value,
    read_at: Instant,
    /// Incremented whenever the token changes.
    generation: u64,
}

impl CallMetadata {
    pub(crate) fn new(
        credential: Option<&str>,
        file: Option<PathBuf>,
        traceparent: Option<String>,
    ) -> Result<Self, BadSettings> {
        let authorization = match (credential, file) {
            (Some(_), Some(_)) => return Err(BadSettings::TwoCredentials),
            (Some(credential), None) => Some(Authorization::Fixed(bearer(credential)?)),
            (None, Some(path)) => {
                let cached = Mutex::new(CachedToken {
                    value: read(&path)?,
                    read_at: Instant::now(),
                    generation: 0,
                });
                Some(Authorization::InFile(path, cached))
            }
            (None, None) => None,
        };
        let traceparent = traceparent.map(|text| text.parse()).transpose();
        Ok(Self {
            authorization,
            traceparent: traceparent.map_err(|_| BadSettings::Unsendable("traceparent"))?,
        })
    }

    pub(crate) fn copy(&self) -> Self {
        let authorization = self.authorization.as_ref().map(|it| match it {
            Authorization::Fixed(value) => Authorization::Fixed(value.clone()),
            Authorization::InFile(path, cached) => {
                Authorization::InFile(path.clone(), Mutex::new(locked(cached).clone()))
            }
        });
        Self {
            authorization,
            traceparent: self.traceparent.clone(),
        }
    }

    pub(crate) fn apply(&self, metadata: &mut MetadataMap) {
        let authorization = match &self.authorization {
            None => None,
            Some(Authorization::Fixed(value)) => Some(value.clone()),
            Some(Authorization::InFile(path, cached)) => {
                let mut cached = locked(cached);
                if cached.read_at.elapsed() >= RELOAD_INTERVAL {
                    cached.reload(path);
                }
                Some(cached.value.clone())
            }
        };
        if let Some(authorization) = authorization {
            metadata.insert("authorization", authorization);
        }
        metadata.insert(RESUMABLE, Value::from_static("true"));
        if let Some(traceparent) = &self.traceparent {
            metadata.insert("traceparent", traceparent.clone());
        }
    }

    /// The generation of the current token.
    pub(crate) fn generation(&self) -> u64 {
        match &self.authorization {
            Some(Authorization::InFile(_, cached)) => locked(cached).generation,
            _ => 0,
        }
    }

    /// Rereads the token file now.
    pub(crate) fn reload(&self) {
        if let Some(Authorization::InFile(path, cached)) = &self.authorization {
            locked(cached).reload(path);
        }
    }
}

impl CachedToken {
    /// Keeps the previous token if the file is missing or empty, as it can be during rotation.
    fn reload(&mut self, path: &PathBuf) {
        self.read_at = Instant::now();
        if let Ok(value) = read(path)
            && value != self.value
        {
            self.value = value;
            self.generation += 1;
        }
    }
}

fn read(path: &PathBuf) -> Result<Value, BadSettings> {
    let text = text_file::read_to_string(path)
        .map_err(|error| BadSettings::CredentialFile(path.clone(), error))?;
    match text.trim() {
        "" => Err(BadSettings::CredentialFile(
            path.clone(),
            std::io::Error::other("file is empty"),
        )),
        credential => bearer(credential),
    }
}

fn bearer(credential: &str) -> Result<Value, BadSettings> {
    let value: Result<Value, _> = format!("Bearer {credential}").parse();
    let mut value = value.map_err(|_| BadSettings::Unsendable("credential"))?;
    value.set_sensitive(true);
    Ok(value)
}

fn locked(cached: &Mutex<CachedToken>) -> MutexGuard<'_, CachedToken> {
    cached.lock().expect("mutex poisoned")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(source: &CallMetadata) -> String {
        let mut metadata = MetadataMap::new();
        source.apply(&mut metadata);
        let value = metadata.get("authorization").expect("a credential");
        value.to_str().expect("text").to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn rotated_file_is_reloaded() {
        let path = std::env::temp_dir().join(format!("credential-{}", uuid::Uuid::new_v4()));
        let write = |text: &str| std::fs::write(&path, text).expect("written");
        write("first\n");
        let source = CallMetadata::new(None, Some(path.clone()), None).expect("a credential");
        assert_eq!(sent(&source), "Bearer first");
        let used = source.generation();
        let is_rotated = || {
            source.reload();
            source.generation() > used
        };
        assert!(!is_rotated());
        write("");
        assert!(!is_rotated(), "it is being replaced");
        write("\u{feff}second\r\n\r\n");
        assert!(is_rotated());
        assert_eq!(sent(&source), "Bearer second");
        write("third\n");
        assert_eq!(sent(&source), "Bearer second");
        tokio::time::advance(RELOAD_INTERVAL).await;
        assert_eq!(sent(&source), "Bearer third");
        std::fs::remove_file(&path).expect("removed");
        assert_eq!(sent(&source), "Bearer third");
    }
}
