//! Wake-up notifications, published by scripts on a Pub/Sub channel per instance.
//!
//! Delivery is best effort: a lost wake-up only delays a waiter until the next poll. Malformed
//! messages are ignored.

use super::commands::{self, timeout_error};
use super::topology::Layout;
use super::topology::node::Node;
use super::{Store, keys};
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::{LeaseName, LossReason};
use claimlock_domain::name::{ClaimId, LockId};
use claimlock_domain::token::{ClaimToken, LockToken};
use futures_util::StreamExt as _;
use redis::aio::PubSub;
use redis::{Cmd, Msg, RedisError};
use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

/// A notification for this instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WakeUp {
    /// The subscription was established or restored. Earlier notifications may have been lost.
    Listening,
    /// A local waiter reached the head of a lock's queue and should retry.
    Turn {
        /// The lock.
        lock: LockId,
        /// The waiter's token.
        token: LockToken,
        /// The delay before a retry can succeed.
        after: Duration,
    },
    /// A local waiter was superseded by a later request with the same token.
    PlaceTaken {
        /// The lock.
        lock: LockId,
        /// The waiter's token.
        token: LockToken,
        /// The nonce of the superseded request.
        nonce: Vec<u8>,
    },
    /// An in-flight claim with a local waiter has ended.
    ClaimEnded(ClaimId),
    /// A token was abandoned that a local waiter may be using.
    ClaimTokenSpent(ClaimId, ClaimToken),
    /// A lease attached to a local keep-alive stream was lost.
    LeaseLost {
        /// The stream number.
        stream: u64,
        /// The lease.
        lease: LeaseName,
        /// Why it was lost.
        reason: LossReason,
    },
}

/// Idle time after which the subscription is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Maximum subscription timeout, as a multiple of the request timeout. Generous because no request
/// blocks on it, and resubscribing makes every waiter poll a possibly overloaded server.
const MAX_TIMEOUT_FACTOR: u32 = 4;
const TEST_MESSAGE: &[u8] = b"subscribed";

impl Store {
    /// Calls `handle`, which must not block, for every wake-up until the returned task is dropped.
    pub(crate) fn listen(
        &self,
        handle: impl Fn(WakeUp) + Send + Sync + 'static,
    ) -> AbortOnDropHandle<()> {
        let store = self.clone();
        AbortOnDropHandle::new(tokio::spawn(async move {
            let mut resubscribe = store.topology.signals.resubscribe.subscribe();
            loop {
                tokio::select! {
                    () = store.stay_subscribed(&handle) => {}
                    _ = resubscribe.changed() => {}
                }
            }
        }))
    }

    /// Subscribes again after every failure. Never returns.
    async fn stay_subscribed(&self, handle: &(impl Fn(WakeUp) + Sync)) {
        let mut timeout = self.timeout();
        loop {
            let ended = match tokio::time::timeout(timeout, self.subscribe()).await {
                Ok(Ok(connection)) => {
                    timeout = self.timeout();
                    self.dispatch(connection, handle).await
                }
                Ok(Err(error)) => Err(error),
                // On a busy server, a retry with the same timeout would fail too.
                Err(_) => {
                    timeout = (2 * timeout).min(MAX_TIMEOUT_FACTOR * self.timeout());
                    Err(timeout_error())
                }
            };
            if let Err(error) = ended {
                tracing::debug!(%error, "wake-up subscription failed");
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Any healthy primary will do, because a cluster broadcasts published messages.
    async fn subscribe(&self) -> Result<PubSub, RedisError> {
        let select = |layout: &Layout| {
            let rank = |node: &&Arc<Node>| (node.state(), rand::random::<u32>());
            layout.nodes.iter().min_by_key(rank).cloned()
        };
        let deadline = Instant::now() + MAX_TIMEOUT_FACTOR * self.timeout();
        let node = self.topology.wait_for(select, deadline).await;
        let node = node.map_err(commands::error)?;
        let mut connection = node.dialer.connector.pubsub().await?;
        let channel = keys::channel(&self.instance_id);
        connection.subscribe(&channel).await?;

        // A stale DNS record can lead to another server than the one that runs the scripts. The
        // test message then never arrives, and the attempt times out.
        let pooled = node.connection(false, deadline).await;
        let pooled = pooled.map_err(commands::error)?.ok_or_else(timeout_error)?;
        let mut publish = redis::cmd("PUBLISH");
        pooled
            .query::<()>(publish.arg(&channel).arg(TEST_MESSAGE))
            .await?;
        let is_test = |message: Msg| ready(message.get_payload_bytes() == TEST_MESSAGE);
        connection.on_message().any(is_test).await;
        Ok(connection)
    }

    /// Whether the instance with this ID is subscribed. In a cluster, PUBLISH counts only the
    /// subscribers of the node that runs it.
    pub(super) async fn is_subscribed(&self, id: &str, deadline: Instant) -> Result<bool, Failure> {
        let publish = Cmd::publish(format!("{}{id}", keys::CHANNEL), "");
        let layout = self.topology.layout();
        for key in layout.nodes.iter().filter_map(|it| layout.probe_key(it)) {
            if self.query::<u64>(&key, &publish, deadline).await? > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Forwards messages until the subscription ends.
    async fn dispatch(
        &self,
        connection: PubSub,
        handle: &(impl Fn(WakeUp) + Sync),
    ) -> Result<(), RedisError> {
        let (mut sink, mut messages) = connection.split();
        handle(WakeUp::Listening);
        loop {
            match tokio::time::timeout(PING_INTERVAL, messages.next()).await {
                Ok(Some(message)) => {
                    let payload = message.get_payload_bytes();
                    if let Some(wake_up) = parse(payload) {
                        handle(wake_up);
                    } else if let Some(peer) = payload.strip_prefix(b"joined ").and_then(text) {
                        self.add_peer(peer);
                    }
                }
                Ok(None) => return Ok(()),
                Err(_) => {
                    let response = sink.ping::<redis::Value>();
                    tokio::time::timeout(MAX_TIMEOUT_FACTOR * self.timeout(), response)
                        .await
                        .unwrap_or_else(|_| Err(timeout_error()))?;
                }
            }
        }
    }
}

/// Parses a space-separated message.
fn parse(payload: &[u8]) -> Option<WakeUp> {
    let kind_ends = payload.iter().position(|byte| *byte == b' ')?;
    let (kind, rest) = (&payload[..kind_ends], &payload[kind_ends + 1..]);
    let mut words = rest.splitn(if kind == b"taken" { 3 } else { 4 }, |byte| *byte == b' ');
    match kind {
        b"turn" => Some(WakeUp::Turn {
            lock: keys::parse_lock(text(words.next()?)?)?,
            token: lock_token(words.next()?)?,
            after: Duration::from_micros(text(words.next()?)?.parse().ok()?),
        }),
        b"taken" => Some(WakeUp::PlaceTaken {
            lock: keys::parse_lock(text(words.next()?)?)?,
            token: lock_token(words.next()?)?,
            nonce: words.next()?.to_vec(),
        }),
        b"ended" => Some(WakeUp::ClaimEnded(keys::parse_claim(text(words.next()?)?)?)),
        b"lost" => Some(WakeUp::LeaseLost {
            stream: text(words.next()?)?.parse().ok()?,
            lease: lease(text(words.next()?)?, text(words.next()?)?)?,
            reason: LossReason::parse(text(words.next()?)?)?,
        }),
        b"spent" => Some(WakeUp::ClaimTokenSpent(
            keys::parse_claim(text(words.next()?)?)?,
            ClaimToken::parse(text(words.next()?)?.to_owned()).ok()?,
        )),
        _ => None,
    }
}

fn text(word: &[u8]) -> Option<&str> {
    std::str::from_utf8(word).ok()
}

fn lock_token(word: &[u8]) -> Option<LockToken> {
    LockToken::parse(text(word)?.to_owned()).ok()
}

fn lease(key: &str, token: &str) -> Option<LeaseName> {
    let token = token.to_owned();
    match keys::parse_lock(key) {
        Some(lock) => Some(LeaseName::Lock(lock, LockToken::parse(token).ok()?)),
        None => Some(LeaseName::Claim(
            keys::parse_claim(key)?,
            ClaimToken::parse(token).ok()?,
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use claimlock_domain::name::{IdempotencyKey, Resource, Scope, Tenant};

    fn nightly() -> LockId {
        LockId {
            tenant: Tenant::parse("default".to_owned()).expect("a tenant"),
            resource: Resource::parse("nightly report".to_owned()).expect("a resource"),
        }
    }

    const TOKEN: &str = "0123456789abcdef";

    #[test]
    fn turn_round_trips_for_any_resource() {
        let key = &keys::lock(&nightly()).to_vec()[1];
        let turn = parse(format!("turn {key} {TOKEN} 1500").as_bytes());
        assert_eq!(
            turn,
            Some(WakeUp::Turn {
                lock: nightly(),
                token: LockToken::parse(TOKEN.to_owned()).expect("a token"),
                after: Duration::from_micros(1500),
            })
        );
    }

    #[test]
    fn a_nonce_may_hold_any_byte() {
        let key = &keys::lock(&nightly()).to_vec()[1];
        let mut message = format!("taken {key} {TOKEN} ").into_bytes();
        message.extend(b" \xff \0");
        let Some(WakeUp::PlaceTaken { nonce, .. }) = parse(&message) else {
            panic!("failed to parse");
        };
        assert_eq!(nonce, b" \xff \0");
    }

    #[test]
    fn a_loss_is_read_back_for_either_kind_of_lease() {
        let lost = |key: &str| parse(format!("lost 17 {key} {TOKEN} FORCED").as_bytes());
        let expected = |lease| {
            Some(WakeUp::LeaseLost {
                stream: 17,
                lease,
                reason: LossReason::Forced,
            })
        };
        let token = LockToken::parse(TOKEN.to_owned()).expect("a token");
        assert_eq!(
            lost(&keys::lock(&nightly()).to_vec()[1]),
            expected(LeaseName::Lock(nightly(), token))
        );
        let claim = ClaimId {
            tenant: nightly().tenant,
            scope: Scope::parse(String::new()).expect("a scope"),
            key: IdempotencyKey::parse("order 1".to_owned()).expect("a key"),
        };
        let token = ClaimToken::parse(TOKEN.to_owned()).expect("a token");
        assert_eq!(
            lost(&keys::claim(&claim).to_vec()[0]),
            expected(LeaseName::Claim(claim, token))
        );
    }

    #[test]
    fn nonsense_on_the_channel_is_skipped() {
        for nonsense in [
            "",
            "turn",
            "turn x y z",
            "what is this",
            "ended cl:c:{t}",
            "lost",
            "lost 1 cl:c:{t//k}",
            "lost 1 cl:c:{t//k} 0123456789abcdef BORED",
            "lost x cl:c:{t//k} 0123456789abcdef FORCED",
            "lost 1 cl:l:{t/r}:h 0123456789abcdef FORCED",
        ] {
            assert_eq!(parse(nonsense.as_bytes()), None, "{nonsense}");
        }
    }
}
