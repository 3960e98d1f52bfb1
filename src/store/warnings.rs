//! Warns about Redis settings that can lose data.

use super::WATCH_LOG_TARGET;
use super::commands::{self, Hello};
use redis::aio::MultiplexedConnection;
use std::collections::HashMap;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);
/// The first major version that supports `#!lua` script headers.
pub(super) const OLDEST_VERSION: u32 = 7;

/// Whether a `redis` or `valkey` version is supported, or `None` if it cannot be parsed.
pub(crate) fn is_new_enough(product: &str, version: &str) -> Option<bool> {
    let major: u32 = version.split('.').next()?.parse().ok()?;
    // Valkey's first release was 7.2.
    Some(product == "valkey" || major >= OLDEST_VERSION)
}

/// Logs the warnings for one server. `primary` names it on a cluster.
pub(super) async fn log(connection: &mut MultiplexedConnection, primary: Option<&str>) {
    match commands::within(TIMEOUT, warnings(connection)).await {
        Ok(warnings) => {
            for warning in warnings {
                tracing::warn!(target: WATCH_LOG_TARGET, primary, "{warning}");
            }
        }
        Err(cause) => {
            tracing::debug!(target: WATCH_LOG_TARGET, %cause, "cannot read the redis configuration");
        }
    }
}

/// Checks the version and the persistence settings.
async fn warnings(
    connection: &mut MultiplexedConnection,
) -> Result<Vec<String>, redis::RedisError> {
    let mut warnings = Vec::new();
    let properties = Hello::from_reply(redis::cmd("HELLO").query_async(connection).await);
    let of = |name: &str| properties.get(name).unwrap_or("unknown");
    let version = of("version");
    if is_new_enough(of("server"), version) != Some(true) {
        warnings.push(format!(
            "unsupported redis version {version}; use Redis {OLDEST_VERSION}.0 or later, or Valkey"
        ));
    }

    let mut config = redis::cmd("CONFIG");
    config.arg("GET").arg("save").arg("appendonly");
    let config: Option<HashMap<String, String>> = allowed(config.query_async(connection).await)?;
    let Some(config) = config else {
        warnings.push("redis rejected CONFIG GET; verify that persistence is enabled".to_owned());
        return Ok(warnings);
    };
    let setting = |name: &str| config.get(name).map_or("", String::as_str);
    if setting("appendonly") != "yes" {
        let save = setting("save");
        warnings.push(if save.is_empty() {
            "redis persistence is disabled: a restart loses all claims and locks; set appendonly to yes".to_owned()
        } else {
            format!("redis persists only snapshots (save {save}): a crash loses writes since the last one; set appendonly to yes")
        });
    }
    Ok(warnings)
}

/// Maps server errors, such as a denied permission, to `None`.
fn allowed<T>(response: Result<T, redis::RedisError>) -> Result<Option<T>, redis::RedisError> {
    match response {
        Ok(response) => Ok(Some(response)),
        Err(error) if error.is_io_error() => Err(error),
        Err(_) => Ok(None),
    }
}
