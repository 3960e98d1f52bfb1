//! Asks the Sentinels or the cluster whether a node is still the primary.
//!
//! They go on naming an isolated primary until their own timeouts expire, and then replace it. So
//! only those count that have heard from it since its replica went missing.

use super::{Topology, cluster, sentinel};
use crate::redis_endpoint::Discovery;
use crate::store::commands;
use crate::store::keys::{self, InstanceId};
use crate::store::pool::connect_timeout;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use redis::{AsyncCommands as _, ConnectionAddr, RedisResult};
use std::time::Instant;

impl Topology {
    /// Whether a majority names `primary` now and has reached it `since` then, and no node that
    /// responds knows of a failover. A single endpoint has nobody to ask.
    pub(in crate::store) async fn confirms(
        &self,
        primary: &ConnectionAddr,
        since: Instant,
    ) -> bool {
        match &self.connector.endpoint().discovery {
            Discovery::Sentinel(name) => self.sentinels_confirm(name, primary, since).await,
            _ if self.layout().is_cluster => self.cluster_confirms(primary).await,
            _ => true,
        }
    }

    async fn sentinels_confirm(
        &self,
        name: &str,
        primary: &ConnectionAddr,
        since: Instant,
    ) -> bool {
        let (addresses, max_silence) = (self.signals.members.borrow().clone(), since.elapsed());
        let reports = addresses.iter().map(|address| {
            self.within_timeout(async move {
                let connector = self.connector.sentinel(address);
                let mut connection = connector.connect().await?;
                sentinel::query(&connector, &mut connection, name, true).await?
            })
        });
        let reports = Vec::from_iter(join_all(reports).await.into_iter().flatten());
        sentinel::confirm(&reports, primary, max_silence, self.connector.seeds().len())
    }

    async fn cluster_confirms(&self, primary: &ConnectionAddr) -> bool {
        let (mut addresses, layout) = (self.signals.members.borrow().clone(), self.layout());
        addresses.retain(|address| address != primary);
        let opinions = addresses.iter().map(|address| {
            self.within_timeout(async move {
                let connector = self.connector.at(address);
                let view = cluster::query(&connector, &mut connector.connect().await?).await?;
                Ok(view.primaries.iter().any(|(_, it)| it == primary))
            })
        });
        // Only primaries elect a new one.
        let voters = layout.nodes.iter().filter(|it| it.address() != primary);
        let votes = voters.map(|it| self.within_timeout(self.relay(primary, it.address())));
        let (opinions, votes) = tokio::join!(join_all(opinions), join_all(votes));
        // A user who may not publish cannot tell.
        let is_refused = |error: &redis::RedisError| error.code() == Some("NOPERM");
        let votes = votes
            .iter()
            .filter(|it| it.as_ref().err().is_none_or(is_refused));
        2 * (1 + votes.count()) > layout.nodes.len() && opinions.into_iter().flatten().all(|it| it)
    }

    /// Sends a message over the cluster bus. The nodes' own pings can be many seconds apart.
    async fn relay(&self, from: &ConnectionAddr, to: &ConnectionAddr) -> RedisResult<()> {
        let channel = keys::channel(&InstanceId::new());
        let mut receiver = self.connector.at(to).pubsub().await?;
        receiver.subscribe(&channel).await?;
        let mut sender = self.connector.at(from).connect().await?;
        sender.publish::<_, _, ()>(&channel, "").await?;
        let message = receiver.on_message().next().await;
        message.map(drop).ok_or_else(commands::timeout_error)
    }

    async fn within_timeout<T>(
        &self,
        call: impl Future<Output = RedisResult<T>>,
    ) -> RedisResult<T> {
        commands::within(connect_timeout(&self.settings), call).await
    }
}
