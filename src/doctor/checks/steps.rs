//! Checks the applications' databases for unfinished payments, as the server does.

use futures_util::{StreamExt as _, stream};

use super::Check;
use crate::config::LoadedConfig;
use claimlock_common::application::{Error, OVERDUE_SECONDS};
use claimlock_common::settings::{Origin, StepsDatabase};
use claimlock_ctl::seconds;

const CHECK: &str = "steps";
const ALERTS: &str = "step alerts";
const CONCURRENCY: usize = 8;

pub(in crate::doctor) async fn run(loaded: &LoadedConfig) -> Vec<Check> {
    let databases = &loaded.settings.steps_databases;
    if databases.is_empty() {
        // Not a warning, which would fail --strict for deployments that use no steps.
        let finding = "not checked: if applications use call_once or resumable functions, set \
                       steps-database-url, or their unfinished payments raise no alert";
        return vec![Check::ok(CHECK, finding)];
    }
    let checks = Vec::from_iter(databases.iter().map(check));
    let mut checks = stream::iter(checks).buffered(CONCURRENCY).concat().await;
    let setting = loaded
        .effective
        .iter()
        .find(|s| s.name == "steps-database-url");
    checks.extend(match setting.map(|setting| &setting.origin) {
        _ if loaded.is_for_client => Some(Check::ok(
            ALERTS,
            "not checked: run doctor with a server's settings to see whether it has steps-database-url",
        )),
        Some(Origin::File(_)) => None,
        Some(Origin::Flag | Origin::Environment) => Some(Check::ok(
            ALERTS,
            "not checked: this URL is from a flag or variable, and the servers need it too",
        )),
        _ => Some(Check::warn(
            ALERTS,
            "steps-database-url is only in the [client] table, which servers ignore",
            "set it for the servers, or unfinished payments raise no alert",
        )),
    });
    checks
}

async fn check(settings: &StepsDatabase) -> Vec<Check> {
    examine(settings).await.unwrap_or_else(|error| {
        let advice = match error {
            Error::Outdated => "as the tables' owner: claimlock schema | psql -v ON_ERROR_STOP=1",
            _ => {
                "check steps-database-url; its role needs SELECT on claimlock_backlog. If it is a \
                  connection pooler's, add the role to the pooler's users, or use the direct URL"
            }
        };
        vec![Check::fail(
            CHECK,
            format!("{}: {error}", settings.name),
            advice,
        )]
    })
}

async fn examine(settings: &StepsDatabase) -> Result<Vec<Check>, Error> {
    let database = settings.open()?;
    let backlog = database.backlog().await?;
    let oldest = backlog.call_age.max(backlog.function_age);
    let mut finding = format!(
        "{}: {} pending calls and {} unfinished functions",
        database.name, backlog.calls, backlog.functions
    );
    if oldest > 0 {
        finding += &format!(", the oldest for {}", seconds(oldest));
    }
    let advice = "customers may have paid without getting an order: claimlock steps ls";
    let mut checks = vec![match oldest > OVERDUE_SECONDS {
        true => Check::warn(CHECK, finding, advice),
        false => Check::ok(CHECK, finding),
    }];
    if database.has_schema_4().await? {
        // Not a warning, with which `--strict` would make the upgrade mandatory.
        let finding = format!(
            "{}: an upgrade from version 4 is available, which keeps resumers from timing out when many \
             takeovers are delayed, and a stalled worker from blocking others for a day on RDS; \
             as the tables' owner: claimlock schema | psql -v ON_ERROR_STOP=1",
            database.name
        );
        checks.push(Check::ok("steps schema", finding));
    }
    Ok(checks)
}
