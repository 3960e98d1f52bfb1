//! One member of the quorum, and its marker (`lua/quorum_member.lua`).

use super::DRIFT_DIVISOR;
use crate::metrics::{Metrics, TenantLimit};
use crate::store::connector::Connector;
use crate::store::retry::until;
use crate::store::{
    BadUrl, ConnectOptions, Store, StoreSettings, keys, memory, scripts, unavailable,
};
use claimlock_domain::encryption::Encryptor;
use claimlock_domain::failure::Failure;
use redis::Script;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The version of `lua/shared/quorum_record.lua`. Instances with different versions would not see
/// each other's locks, so it is part of the settings.
const FORMAT: u8 = 2;

pub(super) struct Member {
    pub(super) store: Store,
    /// The address, without credentials.
    pub(super) name: String,
    /// What all instances must agree on. It includes the member's own name, so that one server
    /// cannot vote under two.
    settings: String,
    /// The same with the database, as `server_settings` in `lua/shared/member.lua` builds it.
    server_settings: String,
    database: i64,
    /// The start of the SHA-1 of `server_settings`. Lock calls send this, because it is shorter.
    pub(super) settings_digest: String,
    max_lease: Duration,
    pub(super) state: Mutex<MemberState>,
}

/// The result of a member's health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MemberState {
    Voting,
    /// With the time left. After that, it waits for the high-water mark of the other members.
    Quarantined(Duration),
    /// No instance has checked it since it started.
    Unused,
    /// Unreachable or unsuitable, with the cause.
    Unavailable(String),
}

pub(super) enum Action {
    Read,
    Check,
    /// Restarts the quarantine.
    Reset,
    /// Ends the quarantine that ends at the first value, with the second as the high-water mark.
    Admit(i64, i64),
}

#[derive(Clone)]
pub(super) struct Marker {
    pub(super) state: MemberState,
    pub(super) run_id: String,
    pub(super) mark: i64,
    /// Identifies the quarantine.
    pub(super) quarantine_end: i64,
}

impl Marker {
    pub(super) fn unavailable(cause: String) -> Self {
        Self {
            state: MemberState::Unavailable(cause),
            run_id: String::new(),
            mark: 0,
            quarantine_end: 0,
        }
    }
}

/// The name of a member in metrics, logs and markers.
pub(crate) fn member_name(options: &ConnectOptions) -> Result<String, BadUrl> {
    let connector = Connector::new(options.clone())?;
    Ok(connector.info().addr().to_string())
}

impl Member {
    pub(super) fn open_all(
        members: Vec<ConnectOptions>,
        max_lease: Duration,
        settings: &StoreSettings,
        metrics: &Metrics,
    ) -> Result<Vec<Self>, BadUrl> {
        let named = members.into_iter().map(|m| Ok((member_name(&m)?, m)));
        let mut named = named.collect::<Result<Vec<_>, BadUrl>>()?;
        named.sort_by(|(a, _), (b, _)| a.cmp(b));
        let all = Vec::from_iter(named.iter().map(|(name, _)| name.as_str())).join(",");
        // Lock calls are small, so more connections would only split their batches.
        let settings = StoreSettings {
            connections: 1,
            ..settings.clone()
        };
        let open = |(name, options): (String, ConnectOptions)| {
            // The metrics of the main store must not count a member's restarts.
            let unexported = Metrics::new("", TenantLimit::none());
            let store = Store::open_with_script_metrics(
                options,
                settings.clone(),
                Encryptor::off(),
                unexported,
                metrics,
            )?;
            let settings = format!(
                "{name} of {all}, max lease {} ms, format {FORMAT}",
                max_lease.as_millis()
            );
            let database = store.topology.connector.info().redis_settings().db();
            let server_settings = match database {
                0 => settings.clone(),
                _ => format!("{settings}, database {database}"),
            };
            Ok(Self {
                store,
                settings_digest: Script::new(&server_settings).get_hash()[..16].to_owned(),
                settings,
                server_settings,
                database,
                name,
                max_lease,
                state: Mutex::new(MemberState::Unused),
            })
        };
        named.into_iter().map(open).collect()
    }

    pub(super) fn is_voting(&self) -> bool {
        *self.state.lock().expect("mutex poisoned") == MemberState::Voting
    }

    pub(super) fn is_unavailable(&self) -> bool {
        let state = self.state.lock().expect("mutex poisoned");
        matches!(*state, MemberState::Unavailable(_))
    }

    /// Checks that the server is suitable, and then runs `action` on its marker.
    pub(super) async fn marker(&self, action: Action, deadline: Instant) -> Marker {
        let cause = match self.check(action, deadline).await {
            Ok(marker) => return marker,
            Err(Failure::StoreUnavailable { cause, .. } | Failure::Defect(cause)) => {
                cause.for_log().to_owned()
            }
            Err(other) => format!("{other:?}"),
        };
        Marker::unavailable(cause)
    }

    async fn check(&self, action: Action, deadline: Instant) -> Result<Marker, Failure> {
        let topology = &self.store.topology;
        let route = topology.connection(keys::MARKER, false, deadline).await;
        if topology.layout().is_cluster {
            return Err(unavailable("a cluster node cannot be a member"));
        }
        let (node, conn) = route.map_err(unavailable)?;
        if conn.server().run_id().is_none() {
            return Err(unavailable(
                "cannot detect restarts; allow the redis user to run INFO",
            ));
        }
        let mut connection = conn.connection.clone();
        let policy = conn.liveness.guard(memory::eviction(&mut connection));
        match until(deadline, policy).await? {
            Ok(None) => self.run(action, deadline).await,
            Ok(Some(policy)) => {
                // It may lose keys at any time, so its quarantine starts when that stops.
                if !matches!(action, Action::Read) {
                    self.run(Action::Reset, deadline).await?;
                }
                Err(unavailable(format!(
                    "maxmemory-policy is {policy}; a member requires noeviction"
                )))
            }
            Err(error) => {
                self.store.recover(&error, &node, &conn, deadline).await?;
                Err(unavailable(error))
            }
        }
    }

    async fn run(&self, action: Action, deadline: Instant) -> Result<Marker, Failure> {
        let (name, quarantine_end, mark) = match action {
            Action::Read => ("read", 0, 0),
            Action::Check => ("check", 0, 0),
            Action::Reset => ("reset", 0, 0),
            Action::Admit(quarantine_end, mark) => ("admit", quarantine_end, mark),
        };
        let quarantine = self.max_lease + self.max_lease / DRIFT_DIVISOR;
        let (script, keys) = (&scripts::QUORUM_MEMBER, keys::marker());
        let mut reply = self
            .store
            .run_on_server(script, &keys, deadline, |call, server| {
                call.arg(server.run_id().unwrap_or_default())
                    .arg(&self.settings)
                    .number(self.max_lease.as_micros())
                    .number(quarantine.as_micros())
                    .arg(name)
                    .number(quarantine_end)
                    .number(mark)
                    .number(self.database);
            })
            .await?;
        if reply.kind == "conflict" {
            return Err(unavailable(format!(
                "in use with other settings ({}); this instance has {}",
                reply.fields().text()?,
                self.server_settings
            )));
        }
        let (mark, quarantine_end) = (reply.fields().integer()?, reply.fields().integer()?);
        Ok(Marker {
            state: match reply.kind.as_str() {
                "voting" => MemberState::Voting,
                "quarantined" => MemberState::Quarantined(reply.wait(quarantine_end)),
                "unused" => MemberState::Unused,
                _ => return Err(reply.unexpected_kind()),
            },
            run_id: reply.fields().text()?,
            mark,
            quarantine_end,
        })
    }
}
