//! Periodic Redis health check. Also samples the clock and warns about settings that can lose data.

use super::doctor::is_new_enough;
use super::{Store, is_read_only, keys, pool};
use crate::domain::failure::Cause;
use redis::aio::MultiplexedConnection;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Documented for log filters, so it is independent of the module path.
const LOG_TARGET: &str = "claimlock::store::watch";

/// Short because, after the Redis clock jumps backward, guarantee 7 (docs/guarantees.md) does not
/// apply until the next check.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const CONFIG_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The first major version that supports `#!lua` script headers.
pub(super) const OLDEST_VERSION: u32 = 7;

impl Store {
    /// Runs health checks until all receivers are dropped. The value is `false` until one succeeds.
    pub fn watch(&self) -> watch::Receiver<bool> {
        let (up, receiver) = watch::channel(false);
        let store = self.clone();
        tokio::spawn(async move {
            let mut was_up = None;
            while !up.is_closed() {
                let result = store.check_health().await;
                let is_up = Some(result.is_ok());
                if let Err(cause) = result.as_ref()
                    && was_up != is_up
                {
                    tracing::warn!(target: LOG_TARGET, cause = cause.for_log(), "redis is unavailable");
                }
                store.up.store(is_up == Some(true), Ordering::Relaxed);
                store.metrics.store_is_up(is_up == Some(true));
                up.send_if_modified(|up| {
                    std::mem::replace(up, is_up == Some(true)) != (is_up == Some(true))
                });
                if result.is_ok() && was_up != is_up {
                    store.log_config_warnings().await;
                    tracing::info!(target: LOG_TARGET, "redis is available");
                }
                was_up = is_up;
                tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
            }
        });
        receiver
    }

    async fn check_health(&self) -> Result<(), Cause> {
        let deadline = Instant::now() + self.timeout();
        let mut conn = self.pool.get(deadline).await.map_err(Cause::new)?;
        let liveness = conn.liveness.clone();
        let check = async {
            pool::sample_clock(&mut conn.connection, &self.clock).await?;
            if self.rejects_writes.load(Ordering::Relaxed) {
                probe_write(&mut conn.connection).await?;
                self.rejects_writes.store(false, Ordering::Relaxed);
            }
            Ok::<(), redis::RedisError>(())
        };
        let result = tokio::select! {
            biased;
            result = check => result,
            () = liveness.closed() => return Err(Cause::new("connection lost")),
            () = tokio::time::sleep_until(deadline.into()) => return Err(Cause::new("timed out waiting for a response")),
        };
        result.map_err(|error| {
            // After a failover, the address may point to another server.
            if error.is_io_error() || is_read_only(&error) {
                liveness.report(&error);
            } else if !self.rejects_writes.load(Ordering::Relaxed) {
                liveness.report_broken();
            }
            Cause::new(error)
        })
    }

    /// Logs warnings about the Redis configuration. Does not delay requests.
    async fn log_config_warnings(&self) {
        let check = async {
            let conn = self.pool.get(Instant::now() + self.timeout()).await;
            let mut conn = conn.map_err(Cause::new)?;
            warnings(&mut conn.connection).await.map_err(Cause::new)
        };
        match tokio::time::timeout(CONFIG_CHECK_TIMEOUT, check).await {
            Ok(Ok(warnings)) => warnings
                .iter()
                .for_each(|warning| tracing::warn!(target: LOG_TARGET, "{warning}")),
            Ok(Err(cause)) => tracing::debug!(
                target: LOG_TARGET,
                cause = cause.for_log(),
                "cannot read the redis configuration"
            ),
            Err(_) => {
                tracing::debug!(target: LOG_TARGET, "timed out reading the redis configuration")
            }
        }
    }
}

/// Writes a short-lived key. After a rejected call, only a write shows that Redis has recovered.
pub(super) async fn probe_write(
    connection: &mut MultiplexedConnection,
) -> Result<(), redis::RedisError> {
    let mut set = redis::cmd("SET");
    set.arg(keys::PROBE).arg("").arg("PX").arg(1);
    set.exec_async(connection).await
}

/// Checks the version, eviction policy and persistence settings.
async fn warnings(
    connection: &mut MultiplexedConnection,
) -> Result<Vec<String>, redis::RedisError> {
    let mut warnings = Vec::new();
    let properties = allowed(hello(connection).await)?.unwrap_or_default();
    let of = |name: &str| properties.get(name).map_or("unknown", String::as_str);
    let version = of("version");
    if is_new_enough(of("server"), version) != Some(true) {
        warnings.push(format!(
            "unsupported redis version {version}; use Redis {OLDEST_VERSION}.0 or later, or Valkey"
        ));
    }

    let mut config = redis::cmd("CONFIG");
    config
        .arg("GET")
        .arg("maxmemory-policy")
        .arg("save")
        .arg("appendonly");
    let config: Option<HashMap<String, String>> = allowed(config.query_async(connection).await)?;
    let Some(config) = config else {
        warnings.push(
            "redis rejected CONFIG GET; verify that maxmemory-policy is noeviction and persistence is enabled"
                .to_owned(),
        );
        return Ok(warnings);
    };
    let setting = |name: &str| config.get(name).map_or("", String::as_str);
    let policy = setting("maxmemory-policy");
    if policy != "noeviction" {
        warnings.push(format!(
            "redis may evict keys (maxmemory-policy {policy}), which can cause duplicate work; set it to noeviction"
        ));
    }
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

/// Reads server properties with HELLO, which unlike INFO is open to every user.
pub(super) async fn hello(
    connection: &mut MultiplexedConnection,
) -> Result<HashMap<String, String>, redis::RedisError> {
    let properties: HashMap<String, redis::Value> =
        redis::cmd("HELLO").query_async(connection).await?;
    let text = |value| redis::from_redis_value::<String>(value).ok();
    Ok(properties
        .into_iter()
        .filter_map(|(name, value)| Some((name, text(value)?)))
        .collect())
}

/// Maps server errors, such as a denied permission, to `None`.
fn allowed<T>(response: Result<T, redis::RedisError>) -> Result<Option<T>, redis::RedisError> {
    match response {
        Ok(response) => Ok(Some(response)),
        Err(error) if error.is_io_error() => Err(error),
        Err(_) => Ok(None),
    }
}
