//! What a case plays in: a real claimlock, a network, and an order service behind it.

use super::case::{Life, Network};
use super::failed;
use super::orders::Orders;
use crate::failed::{Doing as _, Result};
use crate::proxy::{Mode, Proxy, Upstream};
use crate::server::Service;
use claimlock_client::Client;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;
use tempfile::TempDir;

/// The last lines that are shown of a log.
const LINES_SHOWN: usize = 30;

/// What is started.
#[derive(Clone, Debug)]
pub(super) struct Start {
    pub(super) claimlock: PathBuf,
    /// The order service's.
    pub(super) command: Vec<String>,
}

/// All of it; gone with the value.
pub(super) struct World {
    // In this order they end: nobody is to see another's end.
    orders: Mutex<Option<Orders>>,
    proxy: Proxy,
    pub(super) service: Service,
    /// Past the proxy.
    pub(super) client: Client,
    command: Vec<String>,
    call_timeout: Duration,
    folder: TempDir,
}

impl World {
    pub(super) async fn start(start: &Start, call_timeout: Duration) -> Result<Self> {
        let service = Service::start(&start.claimlock, &[]).await?;
        let client = Client::connect_lazily(format!("http://{}", service.grpc()))
            .doing("the service's address")?;
        let world = Self {
            orders: Mutex::new(None),
            proxy: Proxy::start(Upstream::Tcp(service.grpc())),
            service,
            client,
            command: start.command.clone(),
            call_timeout,
            folder: TempDir::new().doing("cannot make a temporary folder")?,
        };
        world.orders(Life::Start).await?;
        Ok(world)
    }

    /// Kills the order service, or starts it again on another port.
    pub(super) async fn orders(&self, life: Life) -> Result<()> {
        let running = self.lock().take();
        match (life, running) {
            (Life::Kill, Some(orders)) => orders.kill().await,
            (Life::Start, None) => {
                let at = self.proxy.addr();
                let log = self.log();
                let orders = Orders::start(&self.command, at, self.call_timeout, &log).await?;
                *self.lock() = Some(orders);
                Ok(())
            }
            (Life::Kill, None) => Err(failed!("the order service does not run")),
            (Life::Start, Some(orders)) => {
                *self.lock() = Some(orders);
                Err(failed!("the order service runs already"))
            }
        }
    }

    /// Where the order service listens.
    pub(super) fn at(&self) -> Result<SocketAddr> {
        let orders = self.lock();
        let orders = orders.as_ref();
        orders
            .map(|orders| orders.addr)
            .ok_or_else(|| failed!("the order service does not run"))
    }

    pub(super) async fn network(&self, network: Network) {
        self.proxy
            .set(match network {
                Network::Pass => Mode::Pass,
                Network::Hold => Mode::Hold,
                Network::BlackHole => Mode::BlackHole,
                Network::HoldReplies => Mode::HoldReplies,
                Network::SwallowReplies => Mode::SwallowReplies,
                Network::Strand => Mode::Strand,
                Network::Cut => Mode::Cut,
            })
            .await;
    }

    /// How much the order service has logged.
    pub(super) fn logged(&self) -> u64 {
        fs::metadata(self.log()).map_or(0, |log| log.len())
    }

    /// The end of what it logged since then.
    pub(super) fn log_since(&self, logged: u64) -> String {
        let log = fs::read(self.log()).unwrap_or_default();
        let since = usize::try_from(logged).unwrap_or_default().min(log.len());
        let log = String::from_utf8_lossy(&log[since..]);
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n")
    }

    fn log(&self) -> PathBuf {
        self.folder.path().join("log")
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Orders>> {
        self.orders
            .lock()
            .expect("nothing panics while it holds the order service")
    }
}
