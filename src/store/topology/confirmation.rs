//! Asks the Sentinels or the cluster whether a node is still the primary.

use super::{Topology, cluster, sentinel};
use crate::redis_endpoint::Discovery;
use crate::store::commands;
use crate::store::connector::{Connector, MultiplexedConnection};
use crate::store::pool::connect_timeout;
use futures_util::future::join_all;
use redis::{ConnectionAddr, RedisResult};

impl Topology {
    /// Whether a majority names `primary` now, and no node that responds knows of a failover. A
    /// single endpoint has nobody to ask.
    pub(in crate::store) async fn confirms(&self, primary: &ConnectionAddr) -> bool {
        match &self.connector.endpoint().discovery {
            Discovery::Sentinel(name) => self.sentinels_confirm(name, primary).await,
            _ if self.layout().is_cluster => self.cluster_confirms(primary).await,
            _ => true,
        }
    }

    async fn sentinels_confirm(&self, name: &str, primary: &ConnectionAddr) -> bool {
        let addresses = self.signals.members.borrow().clone();
        let reports = addresses.iter().map(|address| async move {
            let connector = self.connector.sentinel(address);
            let mut connection = self.connect_to(&connector).await?;
            let report = sentinel::query(&connector, &mut connection, name, true);
            commands::within(connect_timeout(&self.settings), report).await?
        });
        let reports = Vec::from_iter(join_all(reports).await.into_iter().flatten());
        sentinel::confirm(&reports, primary, self.connector.seeds().len())
    }

    async fn cluster_confirms(&self, primary: &ConnectionAddr) -> bool {
        let mut addresses = self.signals.members.borrow().clone();
        addresses.retain(|address| address != primary);
        let votes = addresses.iter().map(|address| async move {
            let connector = self.connector.at(address);
            let mut connection = self.connect_to(&connector).await?;
            let view = cluster::query(&connector, &mut connection);
            let view = commands::within(connect_timeout(&self.settings), view).await?;
            let agrees = view.primaries.iter().any(|(_, it)| it == primary);
            RedisResult::Ok((address, agrees))
        });
        let votes = Vec::from_iter(join_all(votes).await.into_iter().flatten());
        // Only primaries elect a new one.
        let layout = self.layout();
        let voters = votes.iter().filter(|(it, _)| layout.node_at(it).is_some());
        2 * (1 + voters.count()) > layout.nodes.len() && votes.iter().all(|(_, agrees)| *agrees)
    }

    async fn connect_to(&self, connector: &Connector) -> RedisResult<MultiplexedConnection> {
        commands::within(connect_timeout(&self.settings), connector.connect()).await
    }
}
