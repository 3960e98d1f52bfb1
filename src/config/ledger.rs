//! Settings of the PostgreSQL ledger.

use std::fmt;
use std::time::Duration;

use super::Config;
use claimlock_common::postgres::connection_string;
use claimlock_common::postgres::connection_string::ConnectionString;
use claimlock_common::settings::setting::{Setting, Topic};
use claimlock_common::settings::sources::Sources;
use claimlock_common::settings::{LedgerUrl, Origin, SettingsError, Warning, values};
use claimlock_domain::data_loss::Standbys;

pub(super) const TOPIC: Topic = Topic {
    heading: "Ledger",
    settings: &[
        URL,
        URL_FILE,
        PASSWORD,
        PASSWORD_FILE,
        CONNECTIONS,
        TIMEOUT,
        CACHE_TTL,
        NO_CACHE,
        STANDBYS,
        REFUSE_POSSIBLE_LOSS,
        NO_MIGRATE,
    ],
};

const URL: Setting = Setting::new(
    "ledger-url",
    "URL",
    "PostgreSQL database that is the source of truth for claims: postgres://USER@HOST/DATABASE \
     or key=value pairs, as for psql. PG* variables supply omitted parameters. Its password is redacted in all output",
)
.if_unset("no ledger");

const URL_FILE: Setting = Setting::new(
    "ledger-url-file",
    "PATH",
    "File that contains the ledger URL, instead of --ledger-url",
);

const PASSWORD: Setting = Setting::new(
    "ledger-password",
    "PASSWORD",
    "PostgreSQL password, overriding the URL",
)
.hidden();

const PASSWORD_FILE: Setting = Setting::new(
    "ledger-password-file",
    "PATH",
    "File that contains the PostgreSQL password, instead of CLAIMLOCK_LEDGER_PASSWORD. Re-read \
     for each connection",
);

const CONNECTIONS: Setting = Setting::new(
    "ledger-connections",
    "COUNT",
    "PostgreSQL connection pool size. Under load, up to 64 requests share one connection and \
     transaction",
)
.default("16")
.range("1", "500");

const TIMEOUT: Setting = Setting::new(
    "ledger-timeout",
    "DURATION",
    "Time a request waits for the ledger before it fails with UNAVAILABLE",
)
.default("2s")
.range("100ms", "60s");

pub(super) const CACHE_TTL: Setting = Setting::new(
    "ledger-cache-ttl",
    "DURATION",
    "Longest time that Redis caches a finished claim; 0s means its whole retention. Only cached \
     claims are replayed during a ledger outage or recovered after a ledger restore",
)
.default("0s")
.range("1m", "10y");

pub(super) const NO_CACHE: Setting = Setting::switch(
    "no-ledger-cache",
    "Run claims on the ledger alone, for more throughput. Claims that the ledger loses in a restore \
     or a failover can then run again, and none is replayed during a ledger outage",
);

pub(super) const STANDBYS: Setting = Setting::new(
    "ledger-standbys",
    "KIND",
    "The failovers after which new claims need Redis or an operator: all (`asynchronous`), none \
     (`synchronous`), or those from a primary without a synchronous standby (`auto`)",
)
.default("auto");

/// It has no fixed default, which `claimlock config` would print. In that file it would then
/// override a later `--refuse-claims-after-data-loss=false`.
const REFUSE_POSSIBLE_LOSS: Setting = Setting::optional_switch(
    "refuse-claims-after-possible-data-loss",
    "Also wait for an operator if Redis restarted or was unavailable during such a failover, because \
     both stores may then lack the last claims. Setting it to true overrides \
     --refuse-claims-after-data-loss=false",
    "true, unless refuse-claims-after-data-loss is false",
);

const NO_MIGRATE: Setting = Setting::switch(
    "no-migrate",
    "Do not migrate the schema at startup. If it is out of date, the server exits; run \
     `claimlock migrate` first",
);

pub(super) fn read(sources: &mut Sources) -> Result<LedgerAccess, SettingsError> {
    let mut url = sources.url(&URL, &URL_FILE, LedgerUrl::parse)?;
    let password = sources.secret(&PASSWORD, &PASSWORD_FILE)?;
    if let Some(url) = &mut url {
        url.apply_defaults(&[])
            .map_err(|problem| SettingsError::new(format!("{}: {problem}", URL.name)))?;
        if !url.variables.is_empty() {
            let names = Err(url.variables.join(", "));
            sources.record(
                "variables that complete ledger-url",
                names,
                Origin::Environment,
            );
        }
        if let Some(path) = password.as_ref().and_then(|secret| secret.path.as_deref()) {
            url.parameters.set(connection_string::PASSWORD_FILE, path);
        }
    }
    Ok(LedgerAccess {
        url,
        password: password.map(|secret| secret.text),
        connections: sources.count(&CONNECTIONS)?,
        timeout: sources.duration(&TIMEOUT)?,
        may_migrate: !sources.switch(&NO_MIGRATE)?,
    })
}

/// Reads whether claims are refused after a possible loss. `after_loss` is the refusal after a
/// proven one.
pub(super) fn refuses_possible_loss(
    sources: &mut Sources,
    after_loss: bool,
) -> Result<bool, SettingsError> {
    let explicit = sources.optional(&REFUSE_POSSIBLE_LOSS, values::boolean)?;
    Ok(explicit.unwrap_or(after_loss))
}

/// Warns if the two refusals contradict each other. The safer one applies.
pub(super) fn refusal_warning(settings: &Config) -> Option<Warning> {
    let is_overridden =
        settings.refuse_claims_after_possible_data_loss && !settings.refuse_claims_after_data_loss;
    is_overridden.then(|| Warning {
        about: vec![REFUSE_POSSIBLE_LOSS.name.to_owned()],
        advice: "overrides refuse-claims-after-data-loss=false, so claims are refused after a \
                 loss; remove one of the two settings",
    })
}

/// The variables that can select another database although the connection string names its host.
const REDIRECTING: [&str; 4] = ["PGSERVICE", "PGHOSTADDR", "PGPORT", "PGDATABASE"];

/// Warns if variables redirect a connection string that names its host. They may be meant for
/// another program, and another database has none of the claims.
pub(super) fn warning(access: &LedgerAccess) -> Option<Warning> {
    let url = access.url.as_ref()?;
    let about: Vec<String> = REDIRECTING
        .into_iter()
        .filter(|name| url.variables.contains(name))
        .map(str::to_owned)
        .collect();
    (url.names_host && !about.is_empty()).then_some(Warning {
        about,
        advice: "affects which database is the ledger; set the value in ledger-url, or unset the \
                 variable",
    })
}

pub(super) fn standbys(text: &str) -> Result<Standbys, String> {
    let choices = [
        ("auto", Standbys::Auto),
        ("asynchronous", Standbys::Asynchronous),
        ("synchronous", Standbys::Synchronous),
    ];
    values::one_of(text, &choices)
}

/// Connection settings of the ledger.
#[derive(Clone)]
pub struct LedgerAccess {
    /// The database URL; `None` disables the ledger.
    pub url: Option<LedgerUrl>,
    /// The password. Overrides the URL.
    pub password: Option<String>,
    /// The connection pool size.
    pub connections: u32,
    /// The timeout of one request.
    pub timeout: Duration,
    /// Whether the server migrates the schema at startup.
    pub may_migrate: bool,
}

impl LedgerAccess {
    /// The `PG*` variables that help select the database of a URL that names its server. Release
    /// 0.1.0 ignored them, so they may be meant for another program.
    pub(crate) fn redirecting_variables(&self) -> Vec<&'static str> {
        let Some(url) = &self.url else {
            return Vec::new();
        };
        let written = ConnectionString::parse(url.expose());
        let names_server = url.names_host || written.is_ok_and(|w| w.get("hostaddr").is_some());
        // The database defaults to the user's name.
        let user_selects = url.parameters.get("dbname").is_none();
        let redirects =
            |name: &&str| REDIRECTING.contains(name) || (*name == "PGUSER" && user_selects);
        let variables = url.variables.iter().copied().filter(redirects);
        variables.filter(|_| names_server).collect()
    }
}

impl fmt::Debug for LedgerAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LedgerAccess")
            .field("url", &self.url)
            .field("connections", &self.connections)
            .field("timeout", &self.timeout)
            .field("may_migrate", &self.may_migrate)
            .finish_non_exhaustive()
    }
}
