//! The `CLAIMLOCK_*` variables: reading them, and noticing when a client ignores them.

use crate::{BadSettings, Client, Settings, TlsFiles};
use std::env::var_os;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

const ENDPOINT: &str = "CLAIMLOCK_ENDPOINT";
const TENANT: &str = "CLAIMLOCK_TENANT";
const CREDENTIAL: &str = "CLAIMLOCK_CREDENTIAL";
const CREDENTIAL_FILE: &str = "CLAIMLOCK_CREDENTIAL_FILE";
const CA_FILE: &str = "CLAIMLOCK_CA_FILE";
const CERT_FILE: &str = "CLAIMLOCK_CLIENT_CERT_FILE";
const KEY_FILE: &str = "CLAIMLOCK_CLIENT_KEY_FILE";
const CALL_TIMEOUT: &str = "CLAIMLOCK_CALL_TIMEOUT";
const INSECURE: &str = "CLAIMLOCK_INSECURE";

impl Client {
    /// Creates a client from the `CLAIMLOCK_*` environment variables, without connecting. The files
    /// that they name are reloaded when they change.
    ///
    /// # Errors
    ///
    /// Fails if a variable is invalid, or a file is unreadable or invalid.
    pub fn from_env() -> Result<Self, BadSettings> {
        Self::from_env_with(|_| {})
    }

    /// Like [`Client::from_env`], but `adjust` can change the settings that were read.
    ///
    /// # Errors
    ///
    /// See [`Client::from_env`].
    pub fn from_env_with(adjust: impl FnOnce(&mut Settings)) -> Result<Self, BadSettings> {
        let defaults = Settings::default();
        let call_timeout = text(CALL_TIMEOUT)?.map(|text| parse_timeout(&text));
        let mut settings = Settings {
            endpoint: text(ENDPOINT)?.unwrap_or(defaults.endpoint),
            tenant: text(TENANT)?.unwrap_or_default(),
            allow_empty_tenant: var_os(TENANT).is_some(),
            credential: text(CREDENTIAL)?,
            credential_file: path(CREDENTIAL_FILE),
            call_timeout: call_timeout.unwrap_or(Ok(defaults.call_timeout))?,
            ..defaults
        };
        adjust(&mut settings);
        let identity = match (path(CERT_FILE), path(KEY_FILE)) {
            _ if settings.identity_pem.is_some() => None,
            (Some(_), None) => {
                return Err(invalid(CERT_FILE, "also set CLAIMLOCK_CLIENT_KEY_FILE"));
            }
            (None, Some(_)) => {
                return Err(invalid(KEY_FILE, "also set CLAIMLOCK_CLIENT_CERT_FILE"));
            }
            (certificate, key) => certificate.zip(key),
        };
        let ca = path(CA_FILE).filter(|_| settings.ca_pem.is_none());
        Self::with_tls_files(settings, TlsFiles { ca, identity })
    }
}

/// Two clients in different tenants would both be granted the same lock.
pub(crate) fn refuse_ignored_tenant(settings: &Settings) -> Result<(), BadSettings> {
    match value(TENANT).filter(|_| !settings.names_tenant()) {
        Some(tenant) => Err(BadSettings::IgnoredTenant(tenant.display().to_string())),
        None => Ok(()),
    }
}

/// The credential and certificate variables that are set, although the client has no such setting.
pub(crate) fn ignored_variables(settings: &Settings, files: &TlsFiles) -> Vec<&'static str> {
    let has_identity = settings.identity_pem.is_some() || files.identity.is_some();
    let variables = [
        (CREDENTIAL, settings.has_credential()),
        (CREDENTIAL_FILE, settings.has_credential()),
        (CA_FILE, settings.ca_pem.is_some() || files.ca.is_some()),
        (CERT_FILE, has_identity),
        (KEY_FILE, has_identity),
    ];
    let is_ignored = |&(name, has_setting): &(_, bool)| !has_setting && value(name).is_some();
    Vec::from_iter(variables.into_iter().filter(is_ignored).map(|it| it.0))
}

pub(crate) fn is_insecure() -> bool {
    let value = value(INSECURE).unwrap_or_default().to_ascii_lowercase();
    matches!(value.to_str(), Some("true" | "yes" | "on" | "1"))
}

/// An empty variable counts as unset.
fn value(name: &str) -> Option<OsString> {
    var_os(name).filter(|value| !value.is_empty())
}

fn path(name: &str) -> Option<PathBuf> {
    value(name).map(PathBuf::from)
}

fn text(name: &'static str) -> Result<Option<String>, BadSettings> {
    let text = value(name).map(OsString::into_string).transpose();
    text.map_err(|_| invalid(name, "expected UTF-8"))
}

fn parse_timeout(text: &str) -> Result<Duration, BadSettings> {
    let units = [
        ("ms", 0.001),
        ("s", 1.0),
        ("m", 60.0),
        ("h", 3600.0),
        ("", 1.0),
    ];
    let timeout = units.into_iter().find_map(|(unit, seconds)| {
        let number: f64 = text.trim().strip_suffix(unit)?.parse().ok()?;
        Duration::try_from_secs_f64(number * seconds).ok()
    });
    let problem = "expected seconds (2.5) or a duration (500ms), above zero";
    (timeout.filter(|it| !it.is_zero())).ok_or(invalid(CALL_TIMEOUT, problem))
}

fn invalid(name: &'static str, problem: &'static str) -> BadSettings {
    BadSettings::Variable { name, problem }
}
