//! The settings for Redis and PostgreSQL. Every file that they name is copied into the deployment.

use std::net::IpAddr;
use std::path::Path;

use percent_encoding::percent_encode;

use super::Init;
use super::certificate::read_ca;
use super::files::{Directory, read};
use crate::app;
use crate::application::setup;
use crate::config::Config;
use crate::ledger::Schema;
use crate::redis_endpoint::{Endpoint, SENTINEL_PASSWORD_FILE};
use claimlock_common::postgres::connection_string::{ConnectionString, PARAMETERS, PASSWORD_FILE};
use claimlock_common::settings::{LedgerUrl, SettingsError, URL_VALUE};
use claimlock_common::tls;
use claimlock_common::tls::pem;

const REDACTED: &str = "its password is a placeholder from claimlock config; use the real one";

fn invalid(setting: &str, problem: impl std::fmt::Display) -> SettingsError {
    SettingsError::new(format!("--{setting}: {problem}"))
}

/// Whether each machine would take this host or socket for its own.
fn is_local(host: &str) -> bool {
    let is_own = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified();
    let host = host.trim().trim_end_matches('.');
    // `Host` reads the short forms that resolvers accept, such as 127.1.
    match (
        host.trim_matches(['[', ']']).parse(),
        url::Host::parse(host),
    ) {
        (Ok(ip), _) => is_own(IpAddr::to_canonical(&ip)),
        (_, Ok(url::Host::Ipv4(ip))) => is_own(ip.into()),
        (_, Ok(url::Host::Domain(name))) => {
            let first = name.split('.').next().unwrap_or_default();
            let aliases = [
                "localhost",
                "localhost4",
                "localhost6",
                "ip6-localhost",
                "ip6-loopback",
            ];
            aliases.contains(&first) || name.ends_with(".localhost")
        }
        _ => host.is_empty() || host.starts_with(['/', '@']),
    }
}

/// Refuses a store that would be another one on each of the deployment's machines.
fn require_shared<'a>(
    init: &Init,
    setting: &str,
    hosts: impl IntoIterator<Item = &'a str>,
    warnings: &mut Vec<String>,
) -> Result<(), SettingsError> {
    if !hosts.into_iter().any(is_local) {
        return Ok(());
    }
    let problem = "has a loopback address or a Unix socket, which gives each host or pod its own \
                   store, and each would grant the same key";
    let is_one_machine = init.hosts.len() == 1 || init.hosts.iter().all(|host| is_local(host));
    if init.kubernetes.is_some() || !is_one_machine {
        let fix = "use the address at which all instances reach the one store";
        return Err(invalid(setting, format!("{problem}; {fix}")));
    }
    warnings.push(format!(
        "--{setting} {problem}; change it before you add a host"
    ));
    Ok(())
}

/// Returns warnings.
pub(super) fn add_redis_and_ledger(
    init: &Init,
    settings: &Config,
    server: &mut Directory,
) -> Result<Vec<String>, SettingsError> {
    let url = match &settings.redis_url {
        None => Err("is required, because all instances must share one Redis"),
        Some(url) if url.is_redacted() => Err(REDACTED),
        Some(url) if url.expose().contains(SENTINEL_PASSWORD_FILE) => {
            Err("write the Sentinels' password in the URL, as sentinel_password")
        }
        Some(url) => Ok(url),
    };
    let url = url.map_err(|problem| invalid("redis-url", problem))?;
    let mut warnings = Vec::new();
    if !url.is_tls() {
        warnings.push("--redis-url does not use TLS; prefer rediss://".to_owned());
    }
    let endpoint = Endpoint::parse(url.expose()).map_err(|why| invalid("redis-url", why))?;
    let node = url::Url::parse(&endpoint.node_url).map_err(|why| invalid("redis-url", why))?;
    let hosts = endpoint.hosts.iter().map(|(host, _)| host.as_str());
    let hosts = hosts.chain([node.host_str().unwrap_or_default()]);
    require_shared(init, "redis-url", hosts, &mut warnings)?;
    server.set_file("redis-url-file", "redis-url", format!("{}\n", url.expose()));
    let access = settings.redis_access.clone();
    if let Some((certificate, key)) = &access.identity_files
        && let (Ok(chain), Ok(key)) = (
            tls::load(certificate, pem::certificates),
            tls::load(key, pem::private_key),
        )
    {
        tls::identity(chain, key)
            .map_err(|_| invalid("redis-key-file", "does not match the certificate"))?;
    }
    let (certificate, key) = access.identity_files.unzip();
    for (setting, name, path) in [
        (
            "redis-password-file",
            "redis-password",
            access.password_file,
        ),
        ("redis-ca-file", "redis-ca.crt", access.ca_file),
        ("redis-cert-file", "redis-client.crt", certificate),
        ("redis-key-file", "redis-client.key", key),
    ] {
        if let Some(path) = path {
            server.set_file(setting, name, read_as(name, path)?);
        }
    }

    if let Some((url, options)) = settings
        .ledger
        .url
        .as_ref()
        .zip(app::ledger_options(settings))
    {
        if url.is_redacted() {
            return Err(invalid("ledger-url", REDACTED));
        }
        Schema::at(&options).map_err(|problem| invalid("ledger-url", problem))?;
        let mut parameters = as_written("ledger-url", url, &mut warnings)?;
        let hosts = parameters.get("hostaddr").or(parameters.get("host"));
        let hosts = hosts.unwrap_or_default().split(',');
        require_shared(init, "ledger-url", hosts, &mut warnings)?;
        if let Some(password) = &settings.ledger.password {
            set_password(&mut parameters, password);
        }
        let url = relocate("ledger", parameters, server)?;
        server.set("ledger-url", url);
    }
    Ok(warnings)
}

/// Gives the server and the operator a login each. Returns the script that creates those logins.
pub(super) fn add_steps(
    settings: &Config,
    server: &mut Directory,
    operator: &mut Directory,
    warnings: &mut Vec<String>,
) -> Result<Option<String>, SettingsError> {
    const SETTING: &str = "steps-database-url";
    let database = match &settings.steps_databases[..] {
        [] => return Ok(None),
        [database] => database,
        _ => {
            return Err(invalid(
                SETTING,
                "takes one URL; add others to the configuration later",
            ));
        }
    };
    database
        .open()
        .map_err(|error| SettingsError::new(error.to_string()))?;
    let parameters = as_written(SETTING, &database.url, warnings)?;
    if parameters.contains("sslkey") {
        warnings.push(format!("--{SETTING} has a client key, which servers and operators now share; it must not log in by itself"));
    }
    let search_path = database.search_path();
    let in_options = parameters.get("options").and_then(search_path_option);
    let (owner, login_suffix) = split_login(&parameters);
    let mut variables = Vec::new();
    for (name, value) in [
        ("database", parameters.get("dbname")),
        ("owner", Some(owner)),
        (
            "search_path",
            search_path.as_deref().or(in_options.as_deref()),
        ),
    ] {
        variables.push((name.to_owned(), value.unwrap_or_default().to_owned()));
    }
    // Roles belong to the whole PostgreSQL server, which other deployments may share.
    let id = rand::random::<u32>();
    for (name, directory) in [("monitor", server), ("operator", operator)] {
        let role = format!("claimlock_{name}_{id:08x}");
        let password = format!("{:032x}", rand::random::<u128>());
        variables.push((name.to_owned(), role.clone()));
        variables.push((format!("{name}_password"), password.clone()));
        let mut login = parameters.clone();
        login.set("user", role + login_suffix);
        set_password(&mut login, &password);
        let mut url = format!("{}={}", database.name, relocate("steps", login, directory)?);
        if let Some(path) = &search_path {
            url += &format!(
                "&search_path={}",
                percent_encode(path.as_bytes(), URL_VALUE)
            );
        }
        directory.set(SETTING, url);
    }
    Ok(Some(setup::script(&variables)))
}

/// Returns the role, and what follows it in a login. Supabase's pooler takes `ROLE.PROJECT`.
fn split_login(parameters: &ConnectionString) -> (&str, &str) {
    let login = parameters.get("user").unwrap_or_default();
    let host = parameters
        .get("host")
        .unwrap_or_default()
        .to_ascii_lowercase();
    let dot = login
        .rfind('.')
        .filter(|_| host.ends_with(".pooler.supabase.com"));
    login.split_at(dot.unwrap_or(login.len()))
}

/// Reads `-c search_path=VALUE` in libpq's `options`, where a backslash escapes a space.
fn search_path_option(options: &str) -> Option<String> {
    let rest = options.rsplit_once("search_path=")?.1.replace("\\ ", "\0");
    Some(rest.split(' ').next()?.replace('\0', " "))
}

/// Reads the file that becomes `name` in the deployment.
fn read_as(name: &str, path: impl AsRef<Path>) -> Result<Vec<u8>, SettingsError> {
    match name.ends_with("ca.crt") {
        true => read_ca(path.as_ref()),
        false => read(path),
    }
}

fn set_password(parameters: &mut ConnectionString, password: &str) {
    parameters.set("password", password);
    parameters.set(PASSWORD_FILE, "");
    parameters.set("passfile", "");
}

/// The parameters without defaults from this machine, which the servers would not have.
fn as_written(
    setting: &str,
    url: &LedgerUrl,
    warnings: &mut Vec<String>,
) -> Result<ConnectionString, SettingsError> {
    let parameters = ConnectionString::parse(url.expose()).map_err(|why| invalid(setting, why))?;
    let is_complete = ["user", "host", "dbname"]
        .iter()
        .all(|name| parameters.get(name).is_some());
    if !is_complete || parameters.contains("service") {
        return Err(invalid(
            setting,
            "must name the user, host and database, and no service file",
        ));
    }
    let is_verified = parameters.get("sslmode").is_none()
        || parameters.is("sslmode", "verify-full")
        || parameters.is("sslrootcert", "system");
    if !is_verified {
        warnings.push(format!(
            "--{setting} does not verify the server; prefer sslmode=verify-full"
        ));
    }
    Ok(parameters)
}

/// Moves the password and all named files to `directory`, and returns a URL without secrets.
fn relocate(
    prefix: &str,
    mut parameters: ConnectionString,
    directory: &mut Directory,
) -> Result<String, SettingsError> {
    for (parameter, name) in [
        ("sslrootcert", "ca.crt"),
        ("sslcert", "client.crt"),
        ("sslkey", "client.key"),
        ("passfile", "passfile"),
        (PASSWORD_FILE, "password"),
    ] {
        let content = match (parameters.get(parameter), parameters.get_bytes("password")) {
            (Some(path), _) if path != "system" => read_as(name, path)?,
            (None, Some(password)) if parameter == PASSWORD_FILE => password.to_vec(),
            _ => continue,
        };
        parameters.set(
            parameter,
            directory.add_file(&format!("{prefix}-{name}"), content),
        );
    }
    let pairs = PARAMETERS
        .iter()
        .filter(|it| !it.is_secret())
        .filter_map(|it| {
            let value = percent_encode(parameters.get_bytes(it.name)?, URL_VALUE);
            Some(format!("{}={value}", it.name))
        });
    Ok(format!("postgres://?{}", Vec::from_iter(pairs).join("&")))
}
