//! Corrects a node's view with what only its peers know.

use super::view::{View, no_address, query};
use crate::store::commands;
use crate::store::connector::Connector;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt as _};
use redis::RedisResult;
use std::time::Duration;

const MAX_PEERS_QUERIED: usize = 5;

impl View {
    /// A node that restarts with a new IP keeps reporting its old one.
    pub(crate) async fn correct_own_address(&mut self, queried: &Connector, timeout: Duration) {
        if (self.address_of(self)).is_none_or(|own| own == queried.info().addr()) {
            return;
        }
        let mut views = self.query_peers(queried, false, timeout);
        while let Some(view) = views.next().await {
            let address = view.iter().find_map(|view| view.address_of(self));
            if let Some(address) = address.filter(|address| **address != no_address()) {
                return self.set_own_address(address);
            }
        }
    }

    /// A shard that returns after CLUSTER FORGET still claims its slots. If most other primaries
    /// have forgotten one of this view, takes the view of one of them.
    pub(crate) async fn drop_forgotten_shards(&mut self, queried: &Connector, timeout: Duration) {
        let views: Vec<_> = self.query_peers(queried, true, timeout).collect().await;
        let views = views.iter().flatten().filter(|v| v.is_same_cluster(self));
        let corrected = self.primary_ids.iter().find_map(|id| {
            let own = self
                .primary_ids
                .iter()
                .find(|id| self.own_id.as_ref() == Some(id));
            let voters = views.clone().chain(own.map(|_| &*self));
            let others = voters.filter(|view| view.own_id.as_ref() != Some(id));
            let (with, without): (Vec<_>, Vec<_>) = others.partition(|v| v.epochs.contains_key(id));
            (without.len() > with.len()).then(|| without[0].clone())
        });
        if let Some(corrected) = corrected {
            *self = corrected;
        }
    }

    fn query_peers(
        &self,
        queried: &Connector,
        only_primaries: bool,
        timeout: Duration,
    ) -> impl Stream<Item = RedisResult<Self>> + use<> {
        let peers = self.members.iter().filter(|(id, _)| {
            self.own_id.as_ref() != Some(id) && (!only_primaries || self.primary_ids.contains(id))
        });
        let queries = peers.take(MAX_PEERS_QUERIED).map(|(_, address)| {
            let peer = queried.at(address);
            commands::within(timeout, async move {
                query(&peer, &mut peer.connect().await?).await
            })
        });
        queries.collect::<FuturesUnordered<_>>()
    }
}
