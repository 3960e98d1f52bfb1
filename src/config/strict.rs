//! Finds configurations that start, but probably without a store or protection that was intended.
//! By default, the dangerous ones are errors and the others are warnings. `--strict` makes all of
//! them errors, and `--strict=false` none.

use super::{Config, Fsync, LoadedConfig, environment, schema};
use claimlock_common::settings::setting::variable;
use claimlock_common::settings::sources::{RawValues, Sources};
use claimlock_common::settings::{Origin, SettingsError, Warning};

const EMPTY_REDIS_URL: &str = "is empty, so this instance uses its own embedded store, and \
    several instances would grant the same lock; set or remove the variable";
const EMPTY_LEDGER_URL: &str =
    "is empty, so claims are not stored in a ledger; set or remove the variable";
const EMPTY: &str = "is empty, so a less safe default applies; set or remove the variable";
const EMPTY_PATH: &str =
    "is empty, so this instance may not find its existing claims; set or remove the variable";
const NO_REDIS: &str = "is ignored without redis-url, so this instance uses its own embedded store";
const NO_LEDGER: &str = "is ignored without ledger-url, so claims are not stored in a ledger";
const NOT_EMBEDDED: &str = "is ignored with redis-url; set appendfsync on that Redis instead";
const NO_AUTHENTICATION: &str = "is a client setting, and this server has no authentication; \
    set CLAIMLOCK_CREDENTIALS_FILE or remove the variable";
const NO_TLS: &str = "is a client setting, and this server has no TLS; \
    set CLAIMLOCK_TLS_CERT_FILE or remove the variable";

/// These can lead to another store than the intended one, which would grant every key again.
const DANGEROUS: [&str; 6] = [
    EMPTY_REDIS_URL,
    EMPTY_LEDGER_URL,
    EMPTY_PATH,
    NO_REDIS,
    NO_LEDGER,
    // A misspelt variable has the same effect as an empty one.
    environment::MISSPELT,
];
const UNSAFE: [&str; 3] = [EMPTY, NOT_EMBEDDED, environment::UNKNOWN];

pub(super) fn warnings(flags: &RawValues, sources: &Sources, settings: &Config) -> Vec<Warning> {
    let is_set = |name: &str| {
        let mut all = claimlock_common::settings::setting::settings(schema::SERVER);
        flags.contains_key(name)
            || all.any(|setting| setting.name == name && sources.origin(setting) != Origin::Default)
    };
    let value = |name: &str| std::env::var_os(variable(name));
    let set = |names: &[&str]| -> Vec<String> {
        let names = names.iter().filter(|name| is_set(name));
        names.map(|name| (*name).to_owned()).collect()
    };
    let empty = |names: &[&str]| -> Vec<String> {
        let is_empty = |name| !is_set(name) && value(name).is_some_and(|text| text.is_empty());
        let names = names.iter().filter(|name| is_empty(name));
        names.map(|name| variable(name)).collect()
    };
    let exported = |names: &[&str]| -> Vec<String> {
        let has_value = |name| value(name).is_some_and(|text| !text.is_empty());
        let names = names.iter().filter(|name| has_value(name));
        names.map(|name| variable(name)).collect()
    };

    let mut warnings = Vec::new();
    let mut warn = |about: Vec<String>, advice| {
        if !about.is_empty() {
            warnings.push(Warning { about, advice });
        }
    };
    warn(empty(&["config"]), EMPTY_PATH);
    if let Some(url) = &settings.redis_url {
        if url.endpoint().replica_acks.is_none() {
            warn(empty(&["redis-replica-acks"]), EMPTY);
        }
        if settings.embedded_fsync == Fsync::Always {
            warn(set(&["embedded-fsync"]), NOT_EMBEDDED);
        }
    } else {
        warn(empty(&["redis-url", "redis-url-file"]), EMPTY_REDIS_URL);
        warn(empty(&["data-dir"]), EMPTY_PATH);
        let login = ["redis-user", "redis-password", "redis-password-file"];
        warn(set(&login), NO_REDIS);
    }
    if settings.ledger.url.is_none() {
        warn(empty(&["ledger-url", "ledger-url-file"]), EMPTY_LEDGER_URL);
        warn(set(&["ledger-password", "ledger-password-file"]), NO_LEDGER);
    }
    if settings.credentials_file.is_none() {
        let credentials = ["credential", "credential-file"];
        warn(exported(&credentials), NO_AUTHENTICATION);
    }
    if settings.tls.is_none() {
        let files = ["ca-file", "client-cert-file", "client-key-file"];
        warn(exported(&files), NO_TLS);
    }
    warnings
}

/// Whether the warning reports a client variable, which a command that is also a client does use.
pub(super) fn is_about_client_variable(warning: &Warning) -> bool {
    [NO_AUTHENTICATION, NO_TLS].contains(&warning.advice)
}

impl LoadedConfig {
    /// Whether the warning stops the server.
    pub(crate) fn refuses(&self, warning: &Warning) -> bool {
        // A developer's shell often has a client's variables for some other server.
        let is_exposed = !self.settings.grpc_addr.ip().to_canonical().is_loopback();
        let is_for_client = is_about_client_variable(warning);
        let is_dangerous = DANGEROUS.contains(&warning.advice) || (is_for_client && is_exposed);
        match self.settings.strict {
            Some(true) => is_dangerous || is_for_client || UNSAFE.contains(&warning.advice),
            None => is_dangerous,
            Some(false) => false,
        }
    }

    /// Fails if any warning stops the server.
    pub(crate) fn enforce_strict(&self) -> Result<(), SettingsError> {
        let problems = self.warnings.iter().filter(|warning| self.refuses(warning));
        let problems = Vec::from_iter(problems.map(Warning::to_string)).join(". ");
        if problems.is_empty() {
            return Ok(());
        }
        Err(SettingsError::new(match self.settings.strict {
            Some(_) => format!("unsafe configuration refused by --strict: {problems}"),
            None => {
                format!("unsafe configuration: {problems}. If this is intended, set --strict=false")
            }
        }))
    }
}
