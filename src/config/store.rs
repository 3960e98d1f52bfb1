//! Settings of Redis and the embedded store.

use std::fmt;
use std::path::PathBuf;

use super::{Config, RedisUrl};
use crate::redis_endpoint as parameter;
use claimlock_common::settings::setting::{Setting, Topic};
use claimlock_common::settings::sources::Sources;
use claimlock_common::settings::{Origin, SettingsError, values};

pub(super) const TOPIC: Topic = Topic {
    heading: "Store",
    settings: &[
        URL,
        URL_FILE,
        USER,
        PASSWORD,
        PASSWORD_FILE,
        CA_FILE,
        CERT_FILE,
        KEY_FILE,
        SENTINEL_USER,
        SENTINEL_PASSWORD,
        SENTINEL_PASSWORD_FILE,
        REPLICA_ACKS,
        ASSUME_NOEVICTION,
        CONNECTIONS,
        BATCH_SIZE,
        TIMEOUT,
        DATA_DIR,
        EMBEDDED_FSYNC,
        EMBEDDED_MAX_MEMORY,
        REFUSE_AFTER_LOSS,
        RECORD_LOSS,
    ],
};

pub(super) const URL: Setting = Setting::new(
    "redis-url",
    "URL",
    "Redis or Valkey URL: redis://HOST:PORT, redis+sentinel://HOST:PORT,.../NAME, \
     redis+cluster://HOST:PORT,... or unix:PATH. Use rediss for TLS. Its password is redacted in \
     all output",
)
.if_unset("embedded store");

pub(super) const REFUSE_AFTER_LOSS: Setting = Setting::switch(
    "refuse-claims-after-data-loss",
    "After Redis or the ledger has lost claims, grant no new ones until an operator runs claimlock \
     data-loss acknowledge. With false, a retry of a lost key runs its work again. Use the same \
     value on every instance",
)
.default("true");

pub(super) const RECORD_LOSS: Setting = Setting::new(
    "record-data-loss",
    "NAME",
    "Record at startup that Redis lost data, as after restoring a backup. Each name is one loss; \
     remove the setting once it is acknowledged",
);

pub(super) const URL_FILE: Setting = Setting::new(
    "redis-url-file",
    "PATH",
    "File that contains the Redis URL, instead of --redis-url",
);

const USER: Setting = Setting::new(
    "redis-user",
    "NAME",
    "Redis ACL user, overriding the URL. `claimlock doctor --acl` prints the permissions it \
     needs",
);

const PASSWORD: Setting = Setting::new(
    "redis-password",
    "PASSWORD",
    "Redis password, overriding the URL",
)
.hidden();

const PASSWORD_FILE: Setting = Setting::new(
    "redis-password-file",
    "PATH",
    "File that contains the Redis password, instead of CLAIMLOCK_REDIS_PASSWORD. Read for each \
     new connection",
);

const CA_FILE: Setting = Setting::new(
    "redis-ca-file",
    "PATH",
    "PEM CA certificates that verify a rediss:// server. All Redis TLS files are read for each \
     new connection",
)
.if_unset("system trust store");

const CERT_FILE: Setting = Setting::new(
    "redis-cert-file",
    "PATH",
    "PEM client certificate for mutual TLS with Redis",
);

const KEY_FILE: Setting = Setting::new(
    "redis-key-file",
    "PATH",
    "PEM private key of the Redis client certificate",
);

const SENTINEL_USER: Setting = Setting::new(
    "redis-sentinel-user",
    "NAME",
    "ACL user on the Sentinels. The other Redis credentials apply to data nodes only",
);

const SENTINEL_PASSWORD: Setting =
    Setting::new("redis-sentinel-password", "PASSWORD", "Sentinel password").hidden();

const SENTINEL_PASSWORD_FILE: Setting = Setting::new(
    "redis-sentinel-password-file",
    "PATH",
    "File that contains the Sentinel password, instead of CLAIMLOCK_REDIS_SENTINEL_PASSWORD. Read \
     for each new connection",
);

const REPLICA_ACKS: Setting = Setting::new(
    "redis-replica-acks",
    "COUNT",
    "Redis replicas that must acknowledge the state behind each response. With fewer, requests \
     fail with NOT_REPLICATED. If unset, a replica is awaited only while it keeps up; 0 never waits",
)
.if_unset("one if online; on Sentinel, all that are")
.range("0", "255");

pub(super) const ASSUME_NOEVICTION: Setting = Setting::switch(
    "redis-assume-noeviction",
    "Vouch that Redis never evicts keys if it does not report its maxmemory-policy, which --strict \
     otherwise refuses. A reported policy overrides this",
);

pub(super) const CONNECTIONS: Setting = Setting::new(
    "redis-connections",
    "COUNT",
    "Multiplexed connections to each Redis primary, shared by all requests",
)
.default("4")
.range("1", "64");

pub(super) const BATCH_SIZE: Setting = Setting::new(
    "redis-calls-at-once",
    "COUNT",
    "Maximum requests batched into one script call. A batch blocks other Redis clients while it \
     runs",
)
.default("64")
.range("1", "1000");

pub(super) const TIMEOUT: Setting = Setting::new(
    "store-timeout",
    "DURATION",
    "Time a request waits for Redis before it fails with UNAVAILABLE",
)
.default("1s")
.range("10ms", "60s");

const DATA_DIR: Setting = Setting::new("data-dir", "PATH", "Data directory of the embedded store")
    .if_unset("$XDG_DATA_HOME/claimlock or ~/.local/share/claimlock");

pub(super) const EMBEDDED_FSYNC: Setting = Setting::new(
    "embedded-fsync",
    "POLICY",
    "Fsync policy of the embedded store. `always` loses no acknowledged write. `everysec` is \
     faster, but can lose 2s of writes if the machine crashes, or if the store is killed on a \
     slow disk",
)
.default("always");

const EMBEDDED_MAX_MEMORY: Setting = Setting::new(
    "embedded-max-memory",
    "SIZE",
    "Memory use at which the embedded store refuses new claims and locks; 0 means unlimited. The \
     default is unlimited outside a container with a memory limit",
)
.if_unset("derived from the container's memory limit")
.range("4MiB", "1TiB");

pub(super) fn embedded_max_memory(sources: &mut Sources) -> Result<Option<u64>, SettingsError> {
    let bytes = sources.optional(&EMBEDDED_MAX_MEMORY, |text| match values::any_size(text)? {
        0 => Ok(0),
        _ => (EMBEDDED_MAX_MEMORY.size(text)).map_err(|problem| format!("{problem}, or 0")),
    })?;
    Ok(bytes.map(|bytes| bytes as u64))
}

/// The default of [`EMBEDDED_MAX_MEMORY`], in whole mebibytes.
///
/// Requests can use twice their limit. The store gets half of the rest, because it can exceed its
/// limit by the results of running work, and by the pages that change during an AOF rewrite.
pub(super) fn embedded_memory_within(container_bytes: u64, request_bytes: u64) -> u64 {
    const MIB: u64 = 1 << 20;
    const IDLE_PROCESSES: u64 = 32 * MIB;
    let rest = container_bytes.saturating_sub(2 * request_bytes + IDLE_PROCESSES);
    // Requests rarely reach their limit, whereas a store without capacity would refuse everything.
    let minimum = (container_bytes / 8).max(4 * MIB);
    (rest / 2).max(minimum) / MIB * MIB
}

/// Credentials and TLS files for Redis. The files are read for each new connection.
#[derive(Clone, Default)]
pub struct RedisAccess {
    /// The ACL user. Overrides the URL.
    pub user: Option<String>,
    /// The password. Overrides the URL.
    pub password: Option<String>,
    /// The file that contains the password.
    pub password_file: Option<PathBuf>,
    /// Trusted CA certificates; `None` uses the system trust store.
    pub ca_file: Option<PathBuf>,
    /// The client certificate and its private key.
    pub identity_files: Option<(PathBuf, PathBuf)>,
}

impl fmt::Debug for RedisAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisAccess")
            .field("user", &self.user)
            .field("ca_file", &self.ca_file)
            .field("identity_files", &self.identity_files)
            .finish_non_exhaustive()
    }
}

/// The fsync policy of the embedded store's append-only file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fsync {
    /// Once a second: a crash of the machine loses up to a second of changes.
    EverySecond,
    /// Before every response: no acknowledged write is lost, and each waits for the disk.
    Always,
}

impl Fsync {
    /// The value of Redis's `appendfsync` setting.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::EverySecond => "everysec",
            Self::Always => "always",
        }
    }
}

pub(super) fn fsync(text: &str) -> Result<Fsync, String> {
    values::one_of(
        text,
        &[("everysec", Fsync::EverySecond), ("always", Fsync::Always)],
    )
}

/// Reads the URL and adds the replication settings to it as query parameters.
pub(super) fn redis_url(sources: &mut Sources) -> Result<Option<RedisUrl>, SettingsError> {
    const SENTINEL: &str = "requires a redis+sentinel:// redis-url";
    let mut url = sources.url(&URL, &URL_FILE, RedisUrl::parse)?;
    let user = sources.optional(&SENTINEL_USER, values::string)?;
    let (password, file) = match sources.secret(&SENTINEL_PASSWORD, &SENTINEL_PASSWORD_FILE)? {
        Some(secret) if secret.path.is_some() => (None, secret.path),
        secret => (secret.map(|secret| secret.text), None),
    };
    let acks = sources.optional(&REPLICA_ACKS, |text| REPLICA_ACKS.count(text))?;
    let acks = acks.filter(|acks| *acks > 0 || url.is_some());
    let acks = acks.map(|acks| acks.to_string());

    let mut add = |setting: &Setting, name: &str, value: Option<String>, requirement: &str| {
        if let Some(value) = value {
            let extended = url.take().and_then(|u| u.with_parameter(name, &value).ok());
            url = Some(extended.ok_or_else(|| sources.invalid(setting, requirement))?);
        }
        Ok::<(), SettingsError>(())
    };
    add(&SENTINEL_USER, parameter::SENTINEL_USER, user, SENTINEL)?;
    add(
        &SENTINEL_PASSWORD,
        parameter::SENTINEL_PASSWORD,
        password,
        SENTINEL,
    )?;
    add(
        &SENTINEL_PASSWORD_FILE,
        parameter::SENTINEL_PASSWORD_FILE,
        file,
        SENTINEL,
    )?;
    let external = "requires redis-url: the embedded store has no replicas";
    add(&REPLICA_ACKS, parameter::REPLICA_ACKS, acks, external)?;
    Ok(url)
}

pub(super) fn redis_access(sources: &mut Sources) -> Result<RedisAccess, SettingsError> {
    let user = sources.optional(&USER, values::string)?;
    let (password, password_file) = match sources.secret(&PASSWORD, &PASSWORD_FILE)? {
        Some(secret) if secret.path.is_some() => (None, secret.path.map(PathBuf::from)),
        secret => (secret.map(|secret| secret.text), None),
    };
    let ca_file = sources.optional(&CA_FILE, certificate_file)?;
    let certificate = sources.optional(&CERT_FILE, certificate_file)?;
    let key = sources.optional(&KEY_FILE, key_file)?;
    sources.require(&CERT_FILE, &KEY_FILE)?;
    sources.require(&KEY_FILE, &CERT_FILE)?;
    Ok(RedisAccess {
        user,
        password,
        password_file,
        ca_file,
        identity_files: certificate.zip(key),
    })
}

/// Rejects TLS files that a plaintext URL would silently ignore.
pub(super) fn validate(sources: &Sources, settings: &Config) -> Result<(), SettingsError> {
    let members = settings.lock_quorum.iter().flat_map(|q| &q.members);
    let uses_tls = members.chain(&settings.redis_url).any(RedisUrl::is_tls);
    for setting in [&CA_FILE, &CERT_FILE] {
        if !uses_tls && sources.origin(setting) != Origin::Default {
            return Err(sources.invalid(setting, "requires TLS; use a rediss:// redis-url"));
        }
    }
    Ok(())
}

pub(super) fn data_dir(sources: &mut Sources) -> Result<Option<PathBuf>, SettingsError> {
    if sources.origin(&DATA_DIR) != Origin::Default {
        return sources.optional(&DATA_DIR, values::path);
    }
    // The default is resolved on use, so only the embedded store needs a home directory.
    let shown = match default_data_dir() {
        Some(directory) => directory
            .into_os_string()
            .into_string()
            .map_err(|directory| format!("{}, not UTF-8", directory.display())),
        None => Err("not set, and the user has no home directory".to_owned()),
    };
    sources.record(DATA_DIR.name, shown, Origin::Default);
    Ok(None)
}

pub(super) fn default_data_dir() -> Option<PathBuf> {
    use etcetera::BaseStrategy;

    let directories = etcetera::choose_base_strategy().ok()?;
    Some(directories.data_dir().join("claimlock"))
}

fn certificate_file(path: &str) -> Result<PathBuf, String> {
    values::certificate_pem(path).map(|_| path.into())
}

fn key_file(path: &str) -> Result<PathBuf, String> {
    values::key_pem(path).map(|_| path.into())
}
