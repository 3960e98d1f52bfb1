//! Who asks: the credential that goes with each call, which may be in a file that somebody renews.

use crate::client::{BadSettings, sendable};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// How often a file is looked at. It is small and on this machine, as a mounted secret is.
const LOOKS_EVERY: Duration = Duration::from_secs(1);

type Value = MetadataValue<Ascii>;

/// What says in a call's metadata who makes it.
pub(crate) struct WhoAsks {
    authorization: Option<Authorization>,
    traceparent: Option<Value>,
}

enum Authorization {
    Fixed(Value),
    InFile(PathBuf, Mutex<Read>),
}

struct Read {
    value: Value,
    looked: Instant,
    /// How many there have been.
    number: u64,
}

impl WhoAsks {
    pub(crate) fn new(
        credential: Option<&str>,
        file: Option<PathBuf>,
        traceparent: Option<String>,
    ) -> Result<Self, BadSettings> {
        let authorization = match (credential, file) {
            (Some(_), Some(_)) => return Err(BadSettings::TwoCredentials),
            (Some(credential), None) => Some(Authorization::Fixed(bearer(credential)?)),
            (None, Some(path)) => {
                let read = Mutex::new(Read {
                    value: read(&path)?,
                    looked: Instant::now(),
                    number: 0,
                });
                Some(Authorization::InFile(path, read))
            }
            (None, None) => None,
        };
        Ok(Self {
            authorization,
            traceparent: sendable("traceparent", traceparent)?,
        })
    }

    pub(crate) fn tell(&self, metadata: &mut MetadataMap) {
        let authorization = match &self.authorization {
            None => None,
            Some(Authorization::Fixed(value)) => Some(value.clone()),
            Some(Authorization::InFile(path, read)) => {
                let mut read = locked(read);
                if read.looked.elapsed() >= LOOKS_EVERY {
                    read.look(path);
                }
                Some(read.value.clone())
            }
        };
        if let Some(authorization) = authorization {
            metadata.insert("authorization", authorization);
        }
        if let Some(traceparent) = &self.traceparent {
            metadata.insert("traceparent", traceparent.clone());
        }
    }

    /// The number of the credential that calls go with now.
    pub(crate) fn number(&self) -> u64 {
        match &self.authorization {
            Some(Authorization::InFile(_, read)) => locked(read).number,
            _ => 0,
        }
    }

    /// Whether there is another one than that of this number, which the service refused.
    pub(crate) fn is_renewed_since(&self, number: u64) -> bool {
        let Some(Authorization::InFile(path, read)) = &self.authorization else {
            return false;
        };
        let mut read = locked(read);
        read.look(path);
        read.number > number
    }
}

impl Read {
    /// While a file is being replaced it may be away, or empty: then the last credential stands.
    fn look(&mut self, path: &PathBuf) {
        self.looked = Instant::now();
        if let Ok(value) = read(path)
            && value != self.value
        {
            self.value = value;
            self.number += 1;
        }
    }
}

fn read(path: &PathBuf) -> Result<Value, BadSettings> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| BadSettings::CredentialFile(path.clone(), error))?;
    match text.trim() {
        "" => Err(BadSettings::CredentialFile(
            path.clone(),
            std::io::Error::other("it is empty"),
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

fn locked(read: &Mutex<Read>) -> MutexGuard<'_, Read> {
    read.lock().expect("nothing panics while it holds it")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(who: &WhoAsks) -> String {
        let mut metadata = MetadataMap::new();
        who.tell(&mut metadata);
        let value = metadata.get("authorization").expect("a credential");
        value.to_str().expect("text").to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn a_credential_that_is_renewed_in_its_file_goes_with_the_calls_from_then_on() {
        let path = std::env::temp_dir().join(format!("credential-{}", uuid::Uuid::new_v4()));
        let write = |text: &str| std::fs::write(&path, text).expect("written");
        write("first\n");
        let who = WhoAsks::new(None, Some(path.clone()), None).expect("a credential");
        assert_eq!(sent(&who), "Bearer first");
        let used = who.number();
        assert!(!who.is_renewed_since(used));
        write("");
        assert!(!who.is_renewed_since(used), "it is being replaced");
        write("second\n");
        assert!(who.is_renewed_since(used));
        assert_eq!(sent(&who), "Bearer second");
        write("third\n");
        assert_eq!(sent(&who), "Bearer second");
        tokio::time::advance(LOOKS_EVERY).await;
        assert_eq!(sent(&who), "Bearer third");
        std::fs::remove_file(&path).expect("removed");
        assert_eq!(sent(&who), "Bearer third");
    }
}
