//! From what the sources give to what is in force.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::ArgMatches;

use super::sources::{Field, Secret, Sources, given_on, read_file, wrong};
use super::values::{self, address, count, duration, size};
use super::{
    Given, LedgerAccess, LedgerUrl, Loaded, LogLevel, LogSettings, Origin, RedisUrl, Settings,
    SettingsError, Text, encryption, environment, variable,
};
use crate::domain::quota::Quotas;

/// Puts together what the command line, the environment and the file say.
pub(super) fn load(
    config: Option<&Text>,
    given: &Given,
    matches: &ArgMatches,
) -> Result<Loaded, SettingsError> {
    let mut sources = Sources {
        line: Some((given, matches)),
        file: None,
        in_force: Vec::new(),
    };
    if let Some((text, origin)) = given_on(matches, "config", config) {
        sources.file = Some(read_file(&text, &origin)?);
    }
    let settings = settle(&mut sources)?;
    let known = |name: &str| {
        name == variable("config")
            || sources
                .in_force
                .iter()
                .any(|one| variable(&one.name) == name)
    };
    let mut warnings = environment::unknown_variables(std::env::vars_os(), known);
    let (traces, odd) = environment::traces(|name| std::env::var_os(name)?.into_string().ok());
    warnings.extend(odd);
    warnings.extend(encryption::warning(&sources.in_force));
    Ok(Loaded {
        traces,
        settings,
        in_force: sources.in_force,
        warnings,
    })
}

/// What is in force when no source says anything.
pub(super) fn defaults() -> Settings {
    let mut sources = Sources {
        line: None,
        file: None,
        in_force: Vec::new(),
    };
    settle(&mut sources).expect("the defaults are valid")
}

/// Names every setting with its default and its limits.
fn settle(from: &mut Sources<'_, Given>) -> Result<Settings, SettingsError> {
    let grpc_addr = from.one("grpc-addr", |g| &g.grpc_addr, "127.0.0.1:7420", address)?;
    let mut settings = Settings {
        grpc_addr,
        http_addr: from.one("http-addr", |g| &g.http_addr, "127.0.0.1:7421", address)?,
        tls: from.tls()?,
        insecure: from.one("insecure", |g| &g.insecure, "false", values::yes_or_no)?,
        credentials_file: from.credentials_file(grpc_addr)?,
        redis_url: from.url(
            ["redis-url", "redis-url-file"],
            [|g| &g.redis_url, |g| &g.redis_url_file],
            "not set, an embedded server is used",
            RedisUrl::parse,
        )?,
        redis_access: from.redis_access()?,
        redis_connections: from.one(
            "redis-connections",
            |g| &g.redis_connections,
            "4",
            count("1", "64"),
        )?,
        redis_calls_at_once: from.one(
            "redis-calls-at-once",
            |g| &g.redis_calls_at_once,
            "64",
            count("1", "1000"),
        )?,
        store_timeout: from.one(
            "store-timeout",
            |g| &g.store_timeout,
            "1s",
            duration("10ms", "60s"),
        )?,
        data_dir: from.data_dir()?,
        embedded_fsync: from.one(
            "embedded-fsync",
            |g| &g.embedded_fsync,
            "everysec",
            values::fsync,
        )?,
        ledger: from.ledger()?,
        sealer: from.sealer()?,
        max_retention: from.one(
            "max-retention",
            |g| &g.max_retention,
            "30d",
            duration("1s", "10y"),
        )?,
        tenants: HashMap::new(),
        memory: from.one("memory", |g| &g.memory, "10m", duration("1s", "24h"))?,
        max_response_body: from.one(
            "max-response-body",
            |g| &g.max_response_body,
            "1MiB",
            size("0", "64MiB"),
        )?,
        max_response_headers: from.one(
            "max-response-headers",
            |g| &g.max_response_headers,
            "32KiB",
            size("0", "1MiB"),
        )?,
        drain_delay: from.one(
            "drain-delay",
            |g| &g.drain_delay,
            "0s",
            duration("0s", "1h"),
        )?,
        drain_grace: from.one(
            "drain-grace",
            |g| &g.drain_grace,
            "10s",
            duration("0s", "1h"),
        )?,
        max_connections: from.one(
            "max-connections",
            |g| &g.max_connections,
            "10000",
            count("10", "1000000"),
        )?,
        request_memory: from.one(
            "request-memory",
            |g| &g.request_memory,
            "256MiB",
            size("16MiB", "1TiB"),
        )?,
        max_connection_age: from.one(
            "max-connection-age",
            |g| &g.max_connection_age,
            "0s",
            values::duration_or_none("1s", "30d"),
        )?,
        quotas: Quotas {
            for_all: from.quota_for_all()?,
            tenants: HashMap::new(),
        },
        metrics_tenants: from.one(
            "metrics-tenants",
            |g| &g.metrics_tenants,
            "0",
            count("0", "1000"),
        )?,
        log: LogSettings {
            format: from.one("log-format", |g| &g.log_format, "text", values::log_format)?,
            level: from.one("log-level", |g| &g.log_level, "info", LogLevel::parse)?,
        },
    };
    from.is_tls_wherever_it_is_meant(settings.redis_url.as_ref())?;
    (settings.tenants, settings.quotas.tenants) = from.tenants(&settings)?;
    if settings.drain_delay > settings.drain_grace {
        return Err(from.at_odds(
            "drain-delay",
            "drain-grace",
            "the delay is part of the grace and has to fit in",
        ));
    }
    if settings.grpc_addr == settings.http_addr && settings.grpc_addr.port() != 0 {
        return Err(from.at_odds("grpc-addr", "http-addr", "they have to be different"));
    }
    let is_open = !settings.grpc_addr.ip().to_canonical().is_loopback();
    if is_open && settings.tls.is_none() && !settings.insecure {
        return Err(from.at_odds(
            "grpc-addr",
            "insecure",
            "other machines would speak to it in plain text; give it a certificate with --tls-cert-file and \
             --tls-key-file, or say --insecure where something else keeps it safe, such as a proxy that speaks TLS",
        ));
    }
    Ok(settings)
}

impl Sources<'_, Given> {
    /// Held against the address: to let everybody in who reaches it has to be meant.
    fn credentials_file(&mut self, grpc: SocketAddr) -> Result<Option<PathBuf>, SettingsError> {
        const NAME: &str = "credentials-file";

        let found = self.find(NAME, |g| &g.credentials_file)?;
        let (shown, origin) = match &found {
            Some((path, origin)) => (Ok(path.clone()), origin.clone()),
            None => (
                Err("not set, everybody is let in".to_owned()),
                Origin::Default,
            ),
        };
        self.note(NAME, shown, origin);
        let lets_everybody_in = self.one(
            "no-credentials",
            |g| &g.no_credentials,
            "false",
            values::yes_or_no,
        )?;
        let is_reached_by_others = !grpc.ip().to_canonical().is_loopback();
        if found.is_none() && is_reached_by_others && !lets_everybody_in {
            return Err(self.at_odds(
                "grpc-addr",
                "no-credentials",
                "other machines reach this address, and would need no credential; name a file of credentials with \
                 --credentials-file, or say --no-credentials where something else keeps strangers away",
            ));
        }
        Ok(found.map(|(path, _)| path.into()))
    }

    /// A URL that may hold a password, and so may be in a file of its own.
    fn url<T: fmt::Display>(
        &mut self,
        names: [&'static str; 2],
        fields: [Field<Given>; 2],
        without: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, SettingsError> {
        let [name, file_name] = names;
        let Some(secret) = self.secret(names, fields)? else {
            self.note(name, Err(without.to_owned()), Origin::Default);
            self.note(file_name, Err("not set".to_owned()), Origin::Default);
            return Ok(None);
        };
        let url = parse(&secret.text).map_err(|problem| wrong(name, &secret.place, &problem))?;
        match secret.path {
            None => {
                self.note(name, Ok(url.to_string()), secret.origin);
                self.note(file_name, Err("not set".to_owned()), Origin::Default);
            }
            Some(path) => {
                let shown = format!("{url}, read from {file_name}");
                self.note(name, Err(shown), secret.origin.clone());
                self.note(file_name, Ok(path), secret.origin);
            }
        }
        Ok(Some(url))
    }

    fn ledger(&mut self) -> Result<LedgerAccess, SettingsError> {
        const PASSWORD: [&str; 2] = ["ledger-password", "ledger-password-file"];

        let url = self.url(
            ["ledger-url", "ledger-url-file"],
            [|g| &g.ledger_url, |g| &g.ledger_url_file],
            "not set, Redis alone decides",
            LedgerUrl::parse,
        )?;
        let password = self.secret(
            PASSWORD,
            [|g| &g.ledger_password, |g| &g.ledger_password_file],
        )?;
        self.note_hidden(PASSWORD, password.as_ref());
        Ok(LedgerAccess {
            url,
            password: password.map(|secret| secret.text),
            connections: self.one(
                "ledger-connections",
                |g| &g.ledger_connections,
                "16",
                count("1", "500"),
            )?,
            timeout: self.one(
                "ledger-timeout",
                |g| &g.ledger_timeout,
                "2s",
                duration("100ms", "60s"),
            )?,
            may_migrate: !self.one("no-migrate", |g| &g.no_migrate, "false", values::yes_or_no)?,
        })
    }

    /// Says where a password is from, and not what it is.
    pub(super) fn note_hidden(&mut self, names: [&'static str; 2], secret: Option<&Secret>) {
        let [name, file_name] = names;
        let (shown, path) = match secret {
            None => ("not set".to_owned(), None),
            Some(secret) if secret.path.is_some() => {
                (format!("read from {file_name}"), secret.path.clone())
            }
            Some(secret) => (format!("hidden, from {}", secret.place), None),
        };
        let origin = secret.map_or(Origin::Default, |secret| secret.origin.clone());
        self.note(name, Err(shown), origin.clone());
        self.note(file_name, path.ok_or("not set".to_owned()), origin);
    }

    fn data_dir(&mut self) -> Result<Option<PathBuf>, SettingsError> {
        const NAME: &str = "data-dir";

        if let Some((text, origin)) = self.find(NAME, |g| &g.data_dir)? {
            let folder = PathBuf::from(&text);
            self.note(NAME, Ok(text), origin);
            return Ok(Some(folder));
        }
        // Shown, but not settled: without a home folder only the embedded server has to fail.
        let shown = match super::default_data_folder() {
            Some(folder) => folder
                .into_os_string()
                .into_string()
                .map_err(|folder| format!("{}, not UTF-8", folder.display())),
            None => Err("not set, and there is no home folder to put it in".to_owned()),
        };
        self.note(NAME, shown, Origin::Default);
        Ok(None)
    }
}
