//! A server whose locks are on a quorum of three.

use crate::failed::{Context as _, Failed, Result};
use crate::proxy::{Proxy, Upstream};
use crate::server::Server;
use claimlock_client::Client;
use claimlock_client::proto::GetLockRequest;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The embedded store of another server, which does nothing else. Dropping it stops both.
pub struct Member {
    proxy: Proxy,
    socket: PathBuf,
    _server: Server,
}

/// Starts the server and its members, and waits until all of them vote.
pub async fn start(program: &Path) -> Result<(Server, Vec<Member>)> {
    let member = || Member::start(program);
    let members: [Member; 3] = tokio::try_join!(member(), member(), member())?.into();
    let urls = members.each_ref().map(|member| member.proxy.redis_url());
    let server = Server::start(program, &["--lock-quorum-url", &urls.join(",")]).await?;
    let ready = async {
        for member in &members {
            member.await_voting(b'0').await?;
        }
        for member in &members {
            member.run("HSET cl:q quarantine_end 0").await?;
        }
        for member in &members {
            member.await_voting(b'1').await?;
        }
        // The server may not have seen the members' state yet. This call is retried until it has.
        let client = Client::connect_lazily(format!("http://{}", server.grpc()));
        let client = client.context("cannot create a client")?;
        let request = GetLockRequest {
            resource: "ready".to_owned(),
            ..Default::default()
        };
        let response = client.get_lock(request).await;
        response.context("the quorum is unavailable")
    };
    ready.await.map_err(|failed| failed.with(server.log()))?;
    Ok((server, members.into()))
}

impl Member {
    async fn start(program: &Path) -> Result<Self> {
        let server = Server::start(program, &[]).await?;
        let socket = server.data().join("redis.sock");
        Ok(Self {
            proxy: Proxy::start(Upstream::Unix(socket.clone())),
            socket,
            _server: server,
        })
    }

    async fn await_voting(&self, digit: u8) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        let expected = [b"$1\r\n", &[digit][..]].concat();
        while !self.run("HGET cl:q voting").await?.starts_with(&expected) {
            if Instant::now() > deadline {
                return Err(Failed::new("a quorum member did not change its state"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn run(&self, command: &str) -> Result<Vec<u8>> {
        let exchange = async {
            let mut stream = UnixStream::connect(&self.socket).await?;
            let commands = format!("{command}\r\nQUIT\r\n");
            stream.write_all(commands.as_bytes()).await?;
            let mut reply = Vec::new();
            stream.read_to_end(&mut reply).await?;
            Ok::<_, std::io::Error>(reply)
        };
        exchange.await.context("cannot reach a quorum member")
    }
}
