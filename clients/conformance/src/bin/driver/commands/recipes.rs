//! The commands for elections and lock groups.

use super::{Arguments, Driver, hold_until_exit, invalid, lease_reply, lost};
use crate::handles::{Action, Handle, Reply};
use claimlock_client::proto::LockHolder;
use claimlock_client::{LeadError, LockError};
use claimlock_conformance::calls::errors;
use serde_json::{Map, Value, json};
use std::time::Duration;
use tokio::sync::mpsc;

/// Emits its event if the work's future is dropped.
struct OnDrop(mpsc::Sender<Value>, Option<Value>);

impl Drop for OnDrop {
    fn drop(&mut self) {
        if let Some(event) = self.1.take() {
            let _ = self.0.try_send(event);
        }
    }
}

impl Driver {
    pub(super) async fn lead(&self, arguments: Arguments<'_>) -> Reply {
        let (lock, name) = (arguments.lock()?, arguments.text("as")?);
        let work = |term: i64| async move {
            let term = term.to_string();
            let event = |event| json!({"event": event, "of": name, "fencingToken": term});
            let (handle, mut actions) = Handle::new(std::future::pending());
            self.handles.insert(name, handle);
            let mut cancelled = OnDrop(self.output.clone(), Some(event("cancelled")));
            let _ = self.output.send(event("working")).await;
            let (action, reply) = actions.recv().await.ok_or(())?;
            cancelled.1.take();
            let _ = reply.send(Ok(json!({})));
            matches!(action, Action::Finish(_))
                .then(|| json!({"outcome": "done"}))
                .ok_or(())
        };
        let report = |error| match error {
            LeadError::Campaign(failure) => self.report(name, &errors::failure(&failure)["kind"]),
            LeadError::Lost(_) => self.report(name, &json!("LOST")),
            _ => self.report(name, &json!("WORK")),
        };
        let result = self.client.lead_with(&lock, work, report).await;
        result.map_err(|failure| errors::failure(&failure))
    }

    pub(super) async fn leader(&self, arguments: Arguments<'_>) -> Reply {
        let leader = self.client.leader(arguments.text("resource")?).await;
        Ok(json!({"leader": leader_json(leader.map_err(|failure| errors::failure(&failure))?)}))
    }

    pub(super) async fn observe(&self, arguments: Arguments<'_>) -> Reply {
        let name = arguments.text("as")?;
        let mut observer = self.client.observe(arguments.text("resource")?);
        loop {
            let report = |failure| self.report(name, &errors::failure(&failure)["kind"]);
            let leader = observer.changed_with(report).await;
            let leader = leader_json(leader.map_err(|failure| errors::failure(&failure))?);
            let event = json!({"event": "leader", "of": name, "leader": leader});
            let _ = self.output.send(event).await;
        }
    }

    fn report(&self, name: &str, kind: &Value) {
        let event = json!({"event": "error", "of": name, "kind": kind});
        let _ = self.output.try_send(event);
    }

    pub(super) async fn lock_all(&self, arguments: Arguments<'_>) -> Reply {
        let entries = arguments.0["resources"].as_array();
        let entries = entries.ok_or_else(|| invalid("resources is missing"))?;
        let lock = |entry: &Value| {
            let fields = [arguments.0, entry]
                .into_iter()
                .filter_map(Value::as_object);
            let fields = Value::Object(fields.flat_map(Map::clone).collect());
            Ok(Arguments(&fields).lock()?.wait(Duration::ZERO))
        };
        let locks = entries
            .iter()
            .map(lock)
            .collect::<Result<Vec<_>, Value>>()?;
        let wait = arguments.duration("waitMs").unwrap_or_default();
        let group = match self.client.lock_all(&locks, wait).await {
            Ok(group) => group,
            Err(error) => {
                return match error.cause {
                    LockError::Held(_) => {
                        Ok(json!({"outcome": "held", "resource": error.resource}))
                    }
                    LockError::Lost(loss) => Ok(lost(&loss)),
                    LockError::NotStarted(failure) => Err(errors::failure(&failure)),
                };
            }
        };
        let token = |entry: &Value| {
            let name = entry["resource"].as_str()?;
            Some((name.into(), group.fencing_token(name)?.to_string().into()))
        };
        let tokens: Map<_, _> = entries.iter().filter_map(token).collect();
        let (handle, mut actions) = Handle::new(group.lost());
        self.handles.insert(arguments.text("as")?, handle);
        self.tasks.spawn(async move {
            while let Some((action, reply)) = actions.recv().await {
                let Action::Renew(lease) = action else {
                    let _ = reply.send(lease_reply("released", group.release().await));
                    return;
                };
                let _ = reply.send(lease_reply("renewed", group.renew(lease).await));
            }
            hold_until_exit(group);
        });
        Ok(json!({"outcome": "acquired", "fencingTokens": tokens}))
    }
}

fn leader_json(leader: Option<LockHolder>) -> Option<Value> {
    leader.map(|l| json!({"holder": l.holder, "fencingToken": l.fencing_token.to_string()}))
}
