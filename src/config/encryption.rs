//! Settings of encryption at rest.

use std::os::unix::fs::PermissionsExt as _;

use claimlock_common::settings::setting::{Setting, Topic};
use claimlock_common::settings::sources::Sources;
use claimlock_common::settings::{SettingsError, Warning};
use claimlock_common::text_file;
use claimlock_domain::encryption::Encryptor;

pub(super) const TOPIC: Topic = Topic {
    heading: "Encryption at rest",
    settings: &[KEYS_FILE],
};

const KEYS_FILE: Setting = Setting::new(
    "sealing-keys-file",
    "PATH",
    "Keys that encrypt stored responses and checkpoints. Each line has an id, a space and the \
     output of `openssl rand -base64 32`. The first key encrypts; all keys decrypt",
)
.if_unset("no encryption")
.security_critical();

const WORLD_READABLE: u32 = 0o004;

pub(super) fn read(sources: &mut Sources) -> Result<Encryptor, SettingsError> {
    let keys = sources.optional(&KEYS_FILE, |path| match text_file::read_to_string(path) {
        Ok(text) => Encryptor::with_keys(&text).map_err(|problem| format!("{path}: {problem}")),
        Err(error) => Err(format!("cannot read {path}: {error}")),
    })?;
    Ok(keys.unwrap_or_else(Encryptor::off))
}

pub(super) fn warning(sources: &Sources) -> Option<Warning> {
    let mut effective = sources.effective.iter();
    let file = effective.find(|setting| setting.name == KEYS_FILE.name)?;
    let path = file.value.as_ref().ok()?;
    let mode = std::fs::metadata(path).ok()?.permissions().mode();
    (mode & WORLD_READABLE != 0).then(|| Warning {
        about: vec![path.clone()],
        advice: "the encryption key file is world-readable; run chmod o-rwx on it",
    })
}
