//! Runs a script on the primary of its keys, with retries.

use super::arguments::Arguments;
use super::batch::{Call, Proof};
use super::commands;
use super::errors::{Recovery, recovery_for};
use super::keys::Keys;
use super::pool::Connection;
use super::reply::Reply;
use super::scripts::{self, Lua, Retry};
use super::topology::node::Node;
use super::topology::server::Server;
use super::{Store, unavailable, unavailable_because};
use crate::admission::Admission;
use claimlock_common::trace;
use claimlock_domain::clock;
use claimlock_domain::clock::{Clock, RECOVERY_GRACE};
use claimlock_domain::failure::{Cause, CauseKind, Failure};
use redis::{RedisError, RedisResult};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Delay before retrying after a transient Redis error.
const NOT_READY_BACKOFF: Duration = Duration::from_millis(10);

impl Store {
    /// Runs a script, retrying transient errors until the deadline. After a lost connection, only
    /// scripts marked `Retry::Safe` are retried.
    pub(super) fn run(
        &self,
        script: &'static Lua,
        keys: &Keys,
        deadline: Instant,
        arguments: impl Fn(&mut Arguments),
    ) -> impl Future<Output = Result<Reply, Failure>> {
        self.run_with_clock(script, keys, deadline, move |call, _| arguments(call))
    }

    /// Runs `call` through one of the admission queues of the primary of `key`.
    pub(super) async fn admit<F: Future<Output = Result<Reply, Failure>>>(
        &self,
        key: &str,
        queue: fn(&Node) -> Option<&Admission>,
        deadline: Instant,
        call: impl FnOnce() -> F,
    ) -> Result<Reply, Failure> {
        let node = self.topology.layout().node_for(key).cloned();
        match node.as_deref().and_then(queue) {
            Some(admission) => admission.run(deadline, call).await,
            None => call().await,
        }
    }

    /// Like `run`, for arguments that depend on the clock of the server that receives them.
    pub(super) fn run_with_clock(
        &self,
        script: &'static Lua,
        keys: &Keys,
        deadline: Instant,
        arguments: impl Fn(&mut Arguments, &Clock),
    ) -> impl Future<Output = Result<Reply, Failure>> {
        self.run_on_server(script, keys, deadline, move |call, server| {
            arguments(call, &server.clock);
        })
    }

    /// Like `run`, for arguments that depend on the server that receives them.
    pub(super) async fn run_on_server(
        &self,
        script: &'static Lua,
        keys: &Keys,
        deadline: Instant,
        arguments: impl Fn(&mut Arguments, &Server),
    ) -> Result<Reply, Failure> {
        // After a `late` reply, use that reply's timestamp on the same server: it is more reliable
        // than the shared clock estimate, which other replies also update.
        let mut corrected = None;
        let (pause_count, mut was_sent) = (self.pause_count(), false);
        let writes = script.writes().filter(|_| self.protection().is_some());
        loop {
            let route = self
                .topology
                .connection(keys.tag(), script.needs_acks(), deadline);
            let (node, conn) = route.await.map_err(unavailable)?;
            if script.grants() && self.is_strict.load(Ordering::Relaxed) {
                let keeps_keys = Box::pin(node.memory.require_noeviction(deadline));
                keeps_keys.await.map_err(unavailable)?;
            }
            let mut sequence = Ok(());
            if writes.is_some() && conn.liveness.position().is_none() {
                sequence = Box::pin(until(deadline, self.require_sequence(&node, &conn))).await?;
            }
            // A Redis that refuses writes still serves replays.
            if let Err(error) = &sequence
                && matches!(
                    recovery_for(error),
                    Recovery::Reconnect | Recovery::WaitAndRetry
                )
            {
                Box::pin(self.recover(error, &node, &conn, deadline)).await?;
                continue;
            }
            if let Some(data) = writes.filter(|_| script.grants()) {
                let allowed = self.require_no_new_pause(&node, data, pause_count);
                allowed.map_err(|it| if was_sent { it.in_doubt() } else { it })?;
            }
            was_sent = true;
            let clock = &conn.server().clock;
            let not_after = match &corrected {
                Some((server, time)) if Arc::ptr_eq(server, &conn.liveness.server) => *time,
                _ => clock.not_after(deadline),
            };
            let mut packed = Arguments::new();
            packed
                .number(not_after)
                .number(self.highest_fence.load(Ordering::Relaxed))
                .number(self.settings.memory.get());
            arguments(&mut packed, conn.server());

            let sent = Instant::now();
            let span = trace::db_span(&self.database, scripts::NAMES[script.index]);
            let response = conn.batcher.submit(Call {
                script,
                keys: keys.clone(),
                arguments: packed,
                deadline,
            });
            let response = tokio::time::timeout_at(deadline.into(), response).await;
            self.script_metrics[script.index].took(sent.elapsed());
            let Ok(Ok(response)) = response else {
                span.failed(None, "timeout");
                return Err(timed_out());
            };
            if let Err(error) = &response {
                span.failed(error.code(), "connection_broken");
            }
            drop(span);
            let error = match response {
                Ok((value, proof)) => {
                    let reply = Reply::parse(value)?;
                    let received = Instant::now();
                    clock.observe(sent, received, reply.now);
                    let Proof {
                        position,
                        lacks_ack,
                    } = proof;
                    let confirmed = match lacks_ack {
                        true => Box::pin(until(deadline, confirmation(&node, &conn))).await?,
                        false => Ok(()),
                    };
                    match reply.kind.as_str() {
                        // The Redis clock jumped forward or the call was delayed. The deadline
                        // bounds the retries.
                        "late" => {
                            let time = clock::after(reply.now, received, deadline);
                            corrected = Some((conn.liveness.server.clone(), time));
                            continue;
                        }
                        _ if let Err(error) = confirmed => error,
                        // A demoted primary still runs scripts that write nothing, on stale data.
                        // Holders stop working on this reply, so it cannot wait for a health check.
                        "lost" => match Box::pin(until(deadline, conn.require_primary())).await? {
                            Ok(()) => return Ok(reply),
                            Err(error) => error,
                        },
                        _ if let Some(data) = writes.filter(|_| reply.is_write()) => {
                            match sequence.and(position) {
                                Ok(Some(position)) if position.report(data) => return Ok(reply),
                                _ if script.retry == Retry::Unsafe => return Ok(reply),
                                // The retry checks for a loss first.
                                Ok(_) => continue,
                                Err(error) => error,
                            }
                        }
                        _ => return Ok(reply),
                    }
                }
                Err(error) => error,
            };
            // A Redis that refuses writes still serves replays, so a background read of the index
            // must not end readiness.
            let is_background = script.index == scripts::READ_INDEX.index;
            if is_background && matches!(recovery_for(&error), Recovery::GiveUp) {
                return Err(unavailable(error));
            }
            Box::pin(self.recover(&error, &node, &conn, deadline)).await?;
            if script.retry == Retry::Unsafe && matches!(recovery_for(&error), Recovery::Reconnect)
            {
                return Err(unavailable(&error));
            }
        }
    }

    /// Whether waiters' heartbeats may have failed to reach the server of `clock`. A deferral counts
    /// for all servers, because a slot may have moved since.
    pub(super) fn may_have_missed_heartbeats(&self, clock: &Clock) -> bool {
        let last_deferral = *self.last_deferral.lock().expect("mutex poisoned");
        last_deferral.is_some_and(|at| at.elapsed() < RECOVERY_GRACE)
            || clock.recently_unavailable()
    }

    /// Prepares for a retry, or fails if the error is not retryable.
    pub(super) async fn recover(
        &self,
        error: &RedisError,
        node: &Node,
        conn: &Connection,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let check_writes = || node.needs_write_check.store(true, Ordering::Relaxed);
        match recovery_for(error) {
            Recovery::Reconnect => {
                if error.code() == Some("READONLY") {
                    check_writes();
                }
                conn.liveness.report(error);
            }
            Recovery::WaitAndRetry => {
                *self.last_deferral.lock().expect("mutex poisoned") = Some(Instant::now());
                if error.code() == Some("MOVED") {
                    let redirected_by = &self.topology.signals.redirected_by;
                    redirected_by.send_replace(Some(node.address().clone()));
                }
                // With cluster-allow-reads-when-down, only a write shows the outage.
                if error.code() == Some("CLUSTERDOWN") {
                    check_writes();
                }
                tokio::time::sleep(NOT_READY_BACKOFF).await;
                if Instant::now() >= deadline {
                    return Err(unavailable(error));
                }
            }
            Recovery::NotReplicated => {
                check_writes();
                self.metrics.replication().not_replicated();
                let detail = error.detail().unwrap_or_default();
                return Err(unavailable_because(CauseKind::NotReplicated, detail));
            }
            Recovery::Full => {
                node.memory.report_full();
                return Err(unavailable_because(CauseKind::Full, error));
            }
            Recovery::GiveUp => {
                check_writes();
                return Err(unavailable(error));
            }
            Recovery::Refused => return Err(unavailable(error)),
            Recovery::Internal => {
                let mut capabilities = conn.server().capabilities();
                capabilities.valid_until = None;
                return Err(match &capabilities.problem {
                    Some(problem) => unavailable(problem),
                    None => Failure::Defect(Cause::new(error)),
                });
            }
        }
        Ok(())
    }
}

/// Waits until `node` is known to be the primary still, or to have been replaced.
async fn confirmation(node: &Node, conn: &Connection) -> RedisResult<()> {
    let confirmed = node.replicas.wait_for_confirmation();
    let confirmed = conn.server().replaced.run_until_cancelled(confirmed).await;
    confirmed.ok_or_else(|| commands::error("the primary changed"))?;
    conn.require_primary().await
}

pub(super) async fn until<T>(
    deadline: Instant,
    request: impl Future<Output = T>,
) -> Result<T, Failure> {
    let response = tokio::time::timeout_at(deadline.into(), request).await;
    response.map_err(|_| timed_out())
}

fn timed_out() -> Failure {
    unavailable("timed out waiting for a response")
}
