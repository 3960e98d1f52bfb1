//! Replicated Redis: a primary with replicas, Sentinel, or Cluster.
//!
//! Nothing fails over until a test calls [`Topology::fail_over`], however slow the machine is. The
//! server's user has only the permissions that `doctor --acl` prints for the topology's URL, and
//! the default user is disabled.

pub mod cluster;
pub mod endpoint;
pub mod sentinel;

use super::certificates::certificates;
use super::eventually;
use super::redis::{ADMIN, PASSWORD, RedisOptions, RedisServer, SERVICE, ServerMode};
use super::service::{STORE_TIMEOUT, Service, store_timeout};
use claimlock::testing::Config;
use endpoint::Endpoint;
use futures_util::future::join_all;
use std::path::PathBuf;
use tempfile::TempDir;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// The URL has the address of the first primary.
    Replicated,
    /// The URL has an address that follows the primary, like a managed provider's DNS name.
    Managed,
    /// Three Sentinels.
    Sentinel,
    /// This many shards.
    Cluster(usize),
}

impl Layout {
    pub fn shards(self) -> usize {
        match self {
            Self::Cluster(shards) => shards,
            _ => 1,
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct TopologyOptions {
    /// Replicas per primary.
    pub replicas: usize,
    /// Added to the URL, and so to the ACL.
    pub replica_acks: usize,
    /// Requires TLS on every port.
    pub tls: bool,
    pub movable_clock: bool,
}

/// Running servers, which are killed on drop.
#[derive(Debug)]
pub struct Topology {
    /// The initial primaries, then their replicas. Node `n` belongs to shard `n % shards`.
    pub nodes: Vec<RedisServer>,
    pub sentinels: Vec<RedisServer>,
    /// The address of a managed layout.
    pub endpoint: Option<Endpoint>,
    layout: Layout,
    options: TopologyOptions,
    certificates: Option<TempDir>,
}

impl Topology {
    pub async fn start(layout: Layout, replicas: usize) -> Self {
        let options = TopologyOptions {
            replicas,
            ..TopologyOptions::default()
        };
        Self::with(layout, options).await
    }

    /// Returns once the replicas are in sync and all servers agree on the topology.
    pub async fn with(layout: Layout, options: TopologyOptions) -> Self {
        let mut this = Self {
            nodes: Vec::new(),
            sentinels: Vec::new(),
            layout,
            options,
            endpoint: None,
            certificates: options.tls.then(certificates),
        };
        let shards = layout.shards();
        let nodes = 0..shards * (1 + options.replicas);
        this.nodes = join_all(nodes.map(|_| RedisServer::with(this.node_options()))).await;
        if let Layout::Cluster(_) = layout {
            cluster::form(&this.nodes, shards).await;
        } else {
            for replica in &this.nodes[1..] {
                replicate(replica, &this.nodes[0]).await;
            }
        }
        this.sync().await;
        match layout {
            Layout::Managed => this.endpoint = Some(Endpoint::start(this.nodes[0].port()).await),
            Layout::Sentinel => {
                this.sentinels = sentinel::start(&this.nodes, this.listener_options()).await;
            }
            Layout::Replicated | Layout::Cluster(_) => {}
        }
        this
    }

    /// The URL with all credentials, and every Sentinel or Cluster node in order.
    pub fn url(&self) -> String {
        let hosts = |servers: &[RedisServer]| {
            let hosts: Vec<_> = servers.iter().map(RedisServer::host).collect();
            hosts.join(",")
        };
        let hosts = match (&self.endpoint, self.layout) {
            (Some(endpoint), _) => endpoint.address.to_string(),
            (_, Layout::Sentinel) => hosts(&self.sentinels),
            (_, Layout::Cluster(_)) => hosts(&self.nodes),
            _ => self.nodes[0].host(),
        };
        self.url_as(self.layout, &hosts)
    }

    /// A `redis[s]://` URL for one node.
    pub fn plain_url(&self, node: usize) -> String {
        self.url_as(Layout::Replicated, &self.nodes[node].host())
    }

    /// A URL with the scheme of any layout, whether or not it suits `hosts`.
    pub fn url_as(&self, layout: Layout, hosts: &str) -> String {
        let mut parameters = Vec::new();
        let (suffix, path) = match layout {
            Layout::Replicated | Layout::Managed => ("", String::new()),
            Layout::Cluster(_) => ("+cluster", String::new()),
            Layout::Sentinel => {
                parameters.push(format!("sentinel_user={}", sentinel::USER));
                parameters.push(format!("sentinel_password={}", sentinel::PASSWORD));
                ("+sentinel", format!("/{}", sentinel::NAME))
            }
        };
        if self.options.replica_acks > 0 {
            parameters.push(format!("replica_acks={}", self.options.replica_acks));
        }
        let scheme = if self.options.tls { "rediss" } else { "redis" };
        let query = parameters.join("&");
        let url = format!("{scheme}{suffix}://{SERVICE}:{PASSWORD}@{hosts}{path}?{query}");
        url.trim_end_matches('?').to_owned()
    }

    /// The CA certificate, with TLS.
    pub fn ca_file(&self) -> Option<PathBuf> {
        Some(self.certificates.as_ref()?.path().join("ca.pem"))
    }

    /// Starts a server instance and waits until it is ready.
    pub async fn serve(&self) -> Service {
        self.serve_with(store_timeout(STORE_TIMEOUT)).await
    }

    pub async fn serve_with(&self, mut settings: Config) -> Service {
        settings.redis_access.ca_file = self.ca_file();
        let service = Service::at(&self.url(), settings).await;
        service.wait_until_ready().await;
        service
    }

    /// Waits until every replica has the writes made so far. Not for use after a failover.
    pub async fn sync(&self) {
        let (primaries, replicas) = self.nodes.split_at(self.layout.shards());
        for (replica, primary) in replicas.iter().zip(primaries.iter().cycle()) {
            let written = primary
                .info_counter("replication", "master_repl_offset:")
                .await;
            eventually("a replica to catch up", async || {
                let info: String = replica.query("INFO replication").await;
                let applied = replica
                    .info_counter("replication", "slave_repl_offset:")
                    .await;
                (info.contains("master_link_status:up") && applied >= written).then_some(())
            })
            .await;
        }
    }

    /// Promotes the only replica of the first shard and returns it. The old primary may be down.
    /// If it is up, Cluster demotes it at once, Sentinel after about 10 s, and the others never.
    pub async fn fail_over(&self) -> &RedisServer {
        assert_eq!(self.options.replicas, 1);
        let replica = &self.nodes[self.layout.shards()];
        match self.layout {
            Layout::Replicated | Layout::Managed => replica.run("REPLICAOF NO ONE").await,
            Layout::Sentinel => sentinel::fail_over(&self.sentinels, replica).await,
            Layout::Cluster(_) => replica.run("CLUSTER FAILOVER TAKEOVER").await,
        }
        if let Some(endpoint) = &self.endpoint {
            endpoint.point_to(replica.port());
        }
        replica
    }

    /// Changes the permissions of the server's user on every data node, as in `-info`.
    pub async fn change_acl(&self, rules: &str) {
        for node in &self.nodes {
            node.run(&format!("ACL SETUSER {SERVICE} {rules}")).await;
        }
    }

    fn node_options(&self) -> RedisOptions {
        let mut options = RedisOptions {
            movable_clock: self.options.movable_clock,
            // The ports are not known yet, and do not affect the ACL.
            acl_url: Some(self.url_as(self.layout, "127.0.0.1:1")),
            ..self.listener_options()
        };
        if let Layout::Cluster(_) = self.layout {
            options.mode = ServerMode::Cluster;
        }
        let args = format!("--masteruser {ADMIN} --masterauth {PASSWORD} --repl-diskless-sync no");
        options.args.extend(args.split(' ').map(str::to_owned));
        options
    }

    fn listener_options(&self) -> RedisOptions {
        let mut args = Vec::new();
        if let Some(directory) = &self.certificates {
            for (flag, name) in [
                ("--tls-cert-file", "server.pem"),
                ("--tls-key-file", "server.key"),
                ("--tls-ca-cert-file", "ca.pem"),
            ] {
                let file = directory.path().join(name);
                args.extend([flag.to_owned(), file.display().to_string()]);
            }
            let links = "--tls-auth-clients no --tls-replication yes --tls-cluster yes";
            args.extend(links.split(' ').map(str::to_owned));
        }
        RedisOptions {
            tcp: !self.options.tls,
            tls: self.options.tls,
            args,
            ..RedisOptions::default()
        }
    }
}

/// Makes a node outside a cluster a replica. Its clients stay connected.
pub async fn replicate(replica: &RedisServer, primary: &RedisServer) {
    let command = format!("REPLICAOF 127.0.0.1 {}", primary.port());
    replica.run(&command).await;
}
