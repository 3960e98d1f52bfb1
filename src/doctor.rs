//! `claimlock doctor`. `redis` and `postgres` collect facts about the stores, and `checks` evaluates
//! them.

mod checks;
mod postgres;
mod redis;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use serde_json::json;

pub use self::redis::minimal_acl;
use self::redis::{examine_deployment, sentinel_acl};
use crate::app::{self, redis_options};
use crate::config::{AllSettingsArgs, LoadedConfig};
use checks::{
    Check, Level, MIN_TIMEOUT, certificate, data_loss, embedded, ledger, quorum, replication,
    server, steps, store, store_ids, stuck, topology, uncertain,
};
use claimlock_common::settings::{ClientSettings, SettingsError, Warning, any_duration};
use claimlock_ctl::terminal::output;
use claimlock_ctl::terminal::output::{Format, TableOutput};
use claimlock_ctl::terminal::progress::Progress;
use claimlock_ctl::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  Check a deployment, on the server's host and with its configuration:
    claimlock doctor --config /etc/claimlock.toml

  Check each instance from another machine, with an operator's configuration:
    claimlock doctor --config operator/claimlock.toml

  Check a Redis server before using it:
    claimlock doctor --redis-url redis://redis.example.com:6379

  Print a least-privilege Redis ACL (replace PASSWORD in the output):
    claimlock doctor --acl --redis-user payments

  Also check the ledger:
    claimlock doctor --redis-url redis://redis.example.com:6379 \\
      --ledger-url postgres://claimlock@db.example.com/claimlock

  Treat warnings as failures in CI:
    claimlock doctor --strict -o json |
      jq -r '.checks[] | select(.level != \"ok\") | .finding'

Checks the store, lock quorum, ledger, steps databases and TLS certificate that claimlock serve would use with the same \
settings, and each server at --endpoint with its uncertain claims and stuck holders. \
An unacknowledged data loss fails if it stops new claims. \
Each check reports ok, warn or FAIL, with a suggested fix. \
To test permissions, it writes Redis keys that are removed within seconds; it never writes to the \
ledger. Each step is limited by --store-timeout or --ledger-timeout (at least 1s), or by \
--call-timeout.

",
    "\
Exit codes:
   0  no check failed; with --strict, there were no warnings either
  83  a check failed
   1  local error
   2  invalid flag, setting or value"
);

/// The flag does more here than the server setting of the same name.
const STRICT_HELP: &str = "Treat warnings as failures. As a variable or file key, it fails only \
    the settings that the server would refuse";

/// Diagnose problems with the store, ledger and server
#[derive(Args)]
#[command(after_help = HELP, mut_arg("strict", |arg| arg.help(STRICT_HELP).help_heading(None)))]
pub(crate) struct Doctor {
    /// Print the ACL SETUSER command for a least-privilege Redis user instead of running checks
    #[arg(long)]
    acl: bool,

    /// Warn about a running claim, or the holder of a lock with monitored waiters, from this age
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = any_duration)]
    stuck_after: Duration,

    /// For install.sh: print the stores' identities instead of running checks
    #[arg(long, hide = true, value_name = "NONCE")]
    store_ids: Option<u32>,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    settings: AllSettingsArgs,
}

impl Doctor {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let (loaded, client_settings) = self.settings.read()?;
        if let Some(nonce) = self.store_ids {
            output::write(store_ids::lines(&loaded.settings, nonce).await?.as_bytes())?;
            return Ok(ExitCode::SUCCESS);
        }
        let fails_on_warnings =
            loaded.settings.strict == Some(true) && self.settings.has_strict_flag();
        if self.acl {
            if fails_on_warnings {
                return Err(SettingsError::new("--acl cannot be used with --strict").into());
            }
            let settings = &loaded.settings;
            let user = settings.redis_access.user.as_deref();
            let line = minimal_acl(user, redis_options(settings)).map_err(app::Error::from)?;
            let sentinel = redis_options(settings).as_ref().and_then(sentinel_acl);
            output::line(&match (self.output.format, sentinel) {
                (Format::Json, None) => json!({ "acl": line }).to_string(),
                (Format::Json, Some(acl)) => json!({"acl": line, "sentinel_acl": acl}).to_string(),
                (Format::Table, None) => line,
                (Format::Table, Some(acl)) => {
                    // Not on standard output, which may be piped to a data node.
                    output::note(format_args!("on each Sentinel, run instead: {acl}"));
                    line
                }
            })?;
            return Ok(ExitCode::SUCCESS);
        }
        let endpoint = client_settings.endpoint.clone();
        let call_timeout = client_settings.call_timeout;
        let client_of = |endpoint: &str| {
            ClientSettings {
                endpoint: endpoint.to_owned(),
                tenant: String::new(),
                ..client_settings.clone()
            }
            .client()
        };
        // Validates the list. Its client would fail over, and so hide an instance that is down.
        drop(client_of(&endpoint)?);
        let mut instances = Vec::new();
        for url in endpoint
            .split(',')
            .map(str::trim)
            .filter(|url| !url.is_empty())
        {
            instances.push((url, client_of(url)?));
        }
        let check_server = async {
            let (mut checks, serving) = server::run(&instances).await;
            let mut losses = None;
            if let Some(client) = serving {
                checks.push(uncertain::run(client, call_timeout).await);
                checks.extend(stuck::run(&instances, self.stuck_after).await);
                losses = Some(claimlock_ctl::list_data_losses(client).await);
            }
            (checks, losses)
        };
        let checking = async {
            let progress = Progress::spinner();
            progress.waiting_for("running checks".to_owned());
            tokio::join!(
                check_store(&loaded),
                quorum::run(&loaded.settings, MIN_TIMEOUT),
                ledger::run(&loaded.settings, MIN_TIMEOUT),
                check_server,
                steps::run(&loaded),
            )
        };
        let (store_checks, quorum_checks, ledger_checks, (server_checks, losses), step_checks) =
            checking.await;
        let is_reachable =
            |check: &Check| check.level == Level::Ok && ["store", "ledger"].contains(&check.check);
        let claim_store_checks = if ledger_checks.is_empty() {
            &store_checks
        } else {
            &ledger_checks
        };
        let stored_losses =
            match !loaded.is_for_client && claim_store_checks.iter().any(is_reachable) {
                true => data_loss::read_stores(&loaded.settings).await,
                false => None,
            };
        let refuses_claims = loaded.settings.refuse_claims_after_data_loss;
        let checks: Vec<_> = check_settings(&loaded)
            .into_iter()
            .chain(store_checks)
            .chain(quorum_checks)
            .chain(ledger_checks)
            .chain(certificate::run(&loaded.settings))
            .chain(server_checks)
            .chain(data_loss::checks(losses, stored_losses, refuses_claims))
            .chain(step_checks)
            .collect();
        let worst = checks.iter().map(|check| check.level).max();
        let tolerated = if fails_on_warnings {
            Level::Ok
        } else {
            Level::Warn
        };
        let is_healthy = worst.is_none_or(|worst| worst <= tolerated);
        match self.output.format {
            Format::Json => output::line(&to_json(is_healthy, &checks).to_string())?,
            Format::Table => {
                let lines: String = checks.iter().map(Check::lines).collect();
                output::write(lines.as_bytes())?;
            }
        }
        Ok(ExitCode::from(if is_healthy {
            0
        } else {
            exit::CHECK_FAILED
        }))
    }
}

fn to_json(is_healthy: bool, checks: &[Check]) -> serde_json::Value {
    let checks: Vec<_> = checks
        .iter()
        .map(|check| {
            json!({
                "check": check.check,
                "level": check.level.word().to_lowercase(),
                "finding": check.finding,
                "advice": check.advice,
            })
        })
        .collect();
    json!({"healthy": is_healthy, "checks": checks})
}

fn check_settings(loaded: &LoadedConfig) -> Vec<Check> {
    let check = |warning: &Warning| match loaded.refuses(warning) {
        true => Check::fail("settings", warning.about.join(", "), warning.advice),
        false => Check::warn("settings", warning.about.join(", "), warning.advice),
    };
    loaded.warnings.iter().map(check).collect()
}

async fn check_store(loaded: &LoadedConfig) -> Vec<Check> {
    if loaded.is_for_client {
        let finding = "not checked: these are a client's settings; run doctor with a server's to \
                       check its stores";
        return vec![Check::ok("store", finding)];
    }
    let settings = &loaded.settings;
    let timeout = settings.store_timeout.max(MIN_TIMEOUT);
    let (Some(url), Some(access)) = (&settings.redis_url, redis_options(settings)) else {
        return embedded::run(settings, timeout).await;
    };
    if url.is_redacted() {
        return vec![Check::fail(
            "store",
            format!("the password in {url} is a placeholder from claimlock config"),
            "use the real password, or read the URL from a file with --redis-url-file",
        )];
    }
    match examine_deployment(&access, timeout).await {
        Ok(found) => {
            let has_ledger = settings.ledger.url.is_some();
            let mut checks = topology::checks(&found, &url.to_string(), timeout, has_ledger);
            if settings.redis_assume_noeviction {
                store::assume_noeviction(&found, &mut checks);
            }
            checks.extend(replication::check_failover(&found, has_ledger));
            checks
        }
        Err(why) => vec![store::unreachable(&why, &url.to_string(), timeout)],
    }
}
