//! Two replicas on one Redis, behind an endpoint list, a TCP balancer or an HTTP/2 proxy.

use super::cases::{DeploymentSpec, FrontSpec};
use super::certificates::{CLIENT_NAME, Certificates};
use crate::failed::{Context as _, Failed, Result};
use crate::http2_proxy::Http2Proxy;
use crate::proxy::{Mode, Proxy, Rotation, Upstream};
use crate::server::Server;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

const TOKEN: &str = "clk_conformance";
const PERMISSIONS: &str = "name = 'driver'\ntenants = ['default']\nroles = ['admin']\n";

/// A running deployment. Dropping it stops everything.
#[derive(Debug)]
pub struct Deployment {
    front: Front,
    replicas: [Replica; 2],
    /// Runs Redis and serves `direct` steps. It is never faulted, and the driver cannot reach it.
    observer: Server,
    rotation: Rotation,
    certificates: Option<Certificates>,
    /// The variables that the driver needs to connect.
    pub driver_env: BTreeMap<String, String>,
}

/// A server instance that the driver can reach.
#[derive(Debug)]
pub struct Replica {
    /// The server process.
    pub server: Server,
    /// Its connection to Redis.
    pub redis: Proxy,
}

#[derive(Debug)]
enum Front {
    /// One proxy per replica, which refuses connections while the replica is not routed to.
    Endpoints([Proxy; 2]),
    Tcp(Proxy),
    Http2(Http2Proxy),
}

impl Deployment {
    /// Starts a deployment that routes to replica 1 only. Its files are written to `directory`.
    pub async fn start(program: &Path, spec: &DeploymentSpec, directory: &Path) -> Result<Self> {
        let file = |name: &str| directory.join(name).display().to_string();
        let mut server_env = spec.server_env.clone();
        let mut driver_env = BTreeMap::new();
        let mut credentials = String::new();
        let mut certificates = None;
        if spec.token {
            let digest = Sha256::digest(TOKEN);
            let digest: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
            credentials += &format!("[[credential]]\nsha256 = '{digest}'\n{PERMISSIONS}");
            driver_env.insert("CLAIMLOCK_CREDENTIAL".to_owned(), TOKEN.to_owned());
        }
        if spec.mutual_tls {
            certificates = Some(Certificates::new(directory)?);
            credentials += &format!("[[certificate]]\nsan = '{CLIENT_NAME}'\n{PERMISSIONS}");
            let files = |(variable, name): (&str, &str)| (variable.to_owned(), file(name));
            let server = [
                ("CLAIMLOCK_TLS_CLIENT_CA_FILE", "ca.crt"),
                ("CLAIMLOCK_TLS_CERT_FILE", "server.crt"),
                ("CLAIMLOCK_TLS_KEY_FILE", "server.key"),
            ];
            let driver = [
                ("CLAIMLOCK_CA_FILE", "ca.crt"),
                ("CLAIMLOCK_CLIENT_CERT_FILE", "client.crt"),
                ("CLAIMLOCK_CLIENT_KEY_FILE", "client.key"),
            ];
            server_env.extend(server.map(files));
            driver_env.extend(driver.map(files));
        }
        if !credentials.is_empty() {
            let path = file("credentials.toml");
            std::fs::write(&path, credentials).context(format_args!("cannot write {path}"))?;
            server_env.insert("CLAIMLOCK_CREDENTIALS_FILE".to_owned(), path);
        }

        let observer = Server::start(program, &[]).await?;
        let replica = || Replica::start(program, &observer, server_env.clone());
        let replicas: [Replica; 2] = tokio::try_join!(replica(), replica())?.into();
        let rotation = Rotation::default();
        let front = Front::start(&spec.front, &replicas, &rotation).await?;
        let scheme = certificates.as_ref().map_or("http", |_| "https");
        let urls = front.addrs().into_iter();
        let urls: Vec<_> = urls.map(|addr| format!("{scheme}://{addr}")).collect();
        driver_env.insert("CLAIMLOCK_ENDPOINT".to_owned(), urls.join(","));
        let mut deployment = Self {
            front,
            replicas,
            observer,
            rotation,
            certificates,
            driver_env,
        };
        deployment.route(&[1]).await?;
        Ok(deployment)
    }

    /// The address for `direct` steps.
    pub fn direct_addr(&self) -> SocketAddr {
        self.observer.grpc()
    }

    /// Returns a replica by its number.
    pub fn replica(&mut self, number: Option<usize>) -> Result<&mut Replica> {
        let replica = number.and_then(|number| self.replicas.get_mut(number.checked_sub(1)?));
        replica.ok_or_else(|| Failed::new("replica must be 1 or 2"))
    }

    /// Sends new connections or requests to these replicas, in turn.
    pub async fn route(&mut self, numbers: &[usize]) -> Result<()> {
        let addrs = numbers
            .iter()
            .map(|&number| Ok(self.replica(Some(number))?.server.grpc()));
        let addrs = addrs.collect::<Result<_>>()?;
        self.rotation.set(addrs);
        if let Front::Endpoints(proxies) = &self.front {
            for (number, proxy) in (1..).zip(proxies) {
                let is_routed = numbers.contains(&number);
                let mode = if is_routed { Mode::Pass } else { Mode::Cut };
                proxy.set(mode).await;
            }
        }
        Ok(())
    }

    /// Returns the HTTP/2 proxy.
    pub fn http2_proxy(&self) -> Result<&Http2Proxy> {
        match &self.front {
            Front::Http2(proxy) => Ok(proxy),
            _ => Err(Failed::new("this step requires the http2 front")),
        }
    }

    /// Returns the certificates.
    pub fn certificates(&mut self) -> Result<&mut Certificates> {
        let certificates = self.certificates.as_mut();
        certificates.ok_or_else(|| Failed::new("this step requires mutualTls"))
    }

    /// The end of each replica's log.
    pub fn logs(&self) -> String {
        let [first, second] = self.replicas.each_ref().map(|it| it.server.log());
        format!("replica 1:\n{first}\nreplica 2:\n{second}")
    }
}

impl Replica {
    async fn start(
        program: &Path,
        observer: &Server,
        mut env: BTreeMap<String, String>,
    ) -> Result<Self> {
        let redis = Proxy::start(Upstream::Unix(observer.data().join("redis.sock")));
        env.insert("CLAIMLOCK_REDIS_URL".to_owned(), redis.redis_url());
        let server = Server::start_with_env(program, &[], env).await?;
        Ok(Self { server, redis })
    }
}

impl Front {
    async fn start(spec: &FrontSpec, replicas: &[Replica; 2], rotation: &Rotation) -> Result<Self> {
        Ok(match spec {
            FrontSpec::Endpoints => {
                let proxy = |replica: &Replica| Proxy::start(Upstream::Tcp(replica.server.grpc()));
                Self::Endpoints(replicas.each_ref().map(proxy))
            }
            FrontSpec::Tcp => Self::Tcp(Proxy::start(Upstream::RoundRobin(rotation.clone()))),
            FrontSpec::Http2 {
                timeout_ms,
                statuses,
            } => {
                let timeout = timeout_ms.map_or(Duration::MAX, Duration::from_millis);
                Self::Http2(Http2Proxy::start(rotation.clone(), timeout, statuses).await?)
            }
        })
    }

    fn addrs(&self) -> Vec<SocketAddr> {
        match self {
            // Replica 2 is listed first, so that the first endpoint initially refuses connections.
            Self::Endpoints([first, second]) => vec![second.addr(), first.addr()],
            Self::Tcp(proxy) => vec![proxy.addr()],
            Self::Http2(proxy) => vec![proxy.addr()],
        }
    }
}
