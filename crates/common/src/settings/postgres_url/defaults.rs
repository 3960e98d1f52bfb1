//! Completes a connection string as libpq does: from the service file, then `PG*` variables, then
//! files in the home directory.

use crate::postgres::connection_string::{ConnectionString, PARAMETERS, PASSWORD_FILE, Parameter};
use std::io::ErrorKind;
use std::path::Path;

/// Where Debian's libpq looks for the system-wide service file.
const SYSTEM_DIRECTORY: &str = "/etc/postgresql-common";

/// Sets the parameters that `parameters` omits. Returns the names of the variables that were used.
pub(super) fn apply(
    parameters: &mut ConnectionString,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Vec<&'static str>, String> {
    let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
    let in_home = |path: &str| variable("HOME").map(|home| format!("{home}/{path}"));
    let mut used = Vec::new();

    if !parameters.contains("service")
        && let Some(service) = variable("PGSERVICE")
    {
        parameters.set("service", service);
        used.push("PGSERVICE");
    }
    if let Some(service) = parameters.get("service").map(str::to_owned) {
        let own = variable("PGSERVICEFILE").or_else(|| in_home(".pg_service.conf"));
        let system = variable("PGSYSCONFDIR").unwrap_or_else(|| SYSTEM_DIRECTORY.to_owned());
        let files: Vec<String> = (own.into_iter())
            .chain([format!("{system}/pg_service.conf")])
            .collect();
        apply_service(parameters, &service, &files)?;
        parameters.set("service", "");
    }

    for parameter in PARAMETERS {
        if let Some(name) = parameter.variable
            && !parameters.contains(parameter.name)
            && let Some(value) = variable(name)
        {
            (parameter.check(&value))
                .map_err(|problem| format!("environment variable {name}: {problem}"))?;
            parameters.set(parameter.name, value);
            used.push(name);
        }
    }
    if !parameters.contains("sslmode")
        && variable("PGREQUIRESSL").is_some_and(|value| value.starts_with('1'))
    {
        parameters.set("ssl", "true");
        used.push("PGREQUIRESSL");
    }

    // Unlike libpq, use the TLS files only where the connection would otherwise fail. A file meant
    // for another server then cannot break a working one.
    let verifies = parameters.is("sslmode", "verify-ca") || parameters.is("sslmode", "verify-full");
    let has_certificate = parameters.get("sslcert").is_some();
    for (name, path, is_needed) in [
        ("passfile", ".pgpass", true),
        ("sslrootcert", ".postgresql/root.crt", verifies),
        ("sslkey", ".postgresql/postgresql.key", has_certificate),
    ] {
        if is_needed
            && parameters.get(name).is_none()
            && let Some(path) = in_home(path).filter(|path| Path::new(path).exists())
        {
            parameters.set(name, path);
        }
    }
    check_password_file(parameters)?;
    Ok(used)
}

/// A connection ignores a password file that it cannot read, as it must during a rotation, and would
/// report only a missing password. A pipe is not checked, because it can be read only once.
fn check_password_file(parameters: &ConnectionString) -> Result<(), String> {
    let path = parameters
        .get(PASSWORD_FILE)
        .filter(|path| Path::new(path).is_file());
    match path.map(|path| (path, crate::text_file::read_secret(path))) {
        Some((path, Err(error))) if error.kind() == ErrorKind::InvalidData => {
            Err(format!("cannot read {path}: {error}"))
        }
        _ => Ok(()),
    }
}

/// Applies the section `[service]` of the first file that has one.
fn apply_service(
    parameters: &mut ConnectionString,
    service: &str,
    files: &[String],
) -> Result<(), String> {
    let heading = format!("[{service}]");
    for path in files {
        let text = match crate::text_file::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(format!("cannot read service file {path}: {error}")),
        };
        let mut lines = text.lines().map(str::trim).zip(1..);
        if !lines.any(|(line, _)| line.starts_with(&heading)) {
            continue;
        }
        for (line, number) in lines.take_while(|(line, _)| !line.starts_with('[')) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let located = |problem: &str| format!("service file {path}, line {number}: {problem}");
            let (parameter, value) = (line.split_once('='))
                .filter(|(name, _)| *name != "service")
                .and_then(|(name, value)| Some((Parameter::named(name)?, value)))
                .ok_or_else(|| located("expected a connection parameter as key=value"))?;
            if !parameters.contains(parameter.name) {
                parameter
                    .check(value)
                    .map_err(|problem| located(&problem))?;
                parameters.set(parameter.name, value);
            }
        }
        return Ok(());
    }
    Err(format!(
        "service {service} (from the service parameter or PGSERVICE) is not defined in {}",
        files.join(" or ")
    ))
}
