//! `claimlock health`.

use std::io;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::Health;
use clap::Args;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::connection::ConnectionArgs;
use crate::terminal::output;
use crate::terminal::output::{Format, TableOutput};
use crate::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  Check a remote server:
    claimlock health --endpoint https://claimlock.internal:7420

  Run a container health check, without TLS or credentials:
    claimlock health --over-http --call-timeout 2s

",
    exit::codes!(
        "
   0  serving
"
    )
);

/// Ample for the one-line `/readyz` response.
const MAX_RESPONSE_BYTES: u64 = 16 * 1024;

/// Check whether the server is ready
///
/// Queries the gRPC health service. Exits with 69 if the server is unreachable or not serving, for
/// example during shutdown.
#[derive(Args)]
#[command(after_help = HELP)]
pub struct HealthCommand {
    /// Query /readyz on the HTTP port instead, which needs no TLS or credentials
    #[arg(long)]
    over_http: bool,

    /// With --over-http: the server's HTTP address [default: 127.0.0.1:7421]
    #[arg(long, value_name = "IP:PORT", env = "CLAIMLOCK_HTTP_ADDR")]
    http_addr: Option<String>,

    #[command(flatten)]
    output: TableOutput,

    #[command(flatten)]
    connection: ConnectionArgs,
}

impl HealthCommand {
    pub(crate) async fn run(self) -> Result<ExitCode, Error> {
        let health = if self.over_http {
            let address = self
                .http_addr
                .as_deref()
                .filter(|address| !address.is_empty());
            let address = address.unwrap_or("127.0.0.1:7421");
            over_http(address, self.connection.call_timeout()?).await?
        } else {
            self.connection.client()?.health().await?
        };
        let status = if health.serving {
            "serving"
        } else {
            "not serving"
        };
        match self.output.format {
            Format::Json => {
                output::line(&json!({"status": status, "version": health.version}).to_string())?
            }
            Format::Table => output::line(&match health.version {
                Some(version) => format!("{status} (version {version})"),
                None => status.to_owned(),
            })?,
        }
        Ok(ExitCode::from(if health.serving {
            0
        } else {
            exit::UNAVAILABLE
        }))
    }
}

async fn over_http(address: &str, timeout: Duration) -> Result<Health, Error> {
    let failed = |code, why: String| Error::Outcome {
        code,
        text: format!("http-addr {address:?}: {why}"),
    };
    let parsed: Result<SocketAddr, _> = address.parse();
    let parsed = parsed.map_err(|_| failed(exit::USAGE, "expected IP:PORT".to_owned()))?;
    let response = match tokio::time::timeout(timeout, is_ready(parsed)).await {
        Ok(response) => response.map_err(|error| error.to_string()),
        Err(_) => Err("request timed out".to_owned()),
    };
    Ok(Health {
        serving: response.map_err(|why| failed(exit::UNAVAILABLE, why))?,
        version: None,
    })
}

/// A wildcard listen address (0.0.0.0 or `[::]`) also works as a destination on the same host.
async fn is_ready(address: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    let request = b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await?;
    let mut response = Vec::new();
    stream
        .take(MAX_RESPONSE_BYTES)
        .read_to_end(&mut response)
        .await?;
    match response.get(..12) {
        Some(b"HTTP/1.1 200") => Ok(true),
        Some(b"HTTP/1.1 503") => Ok(false),
        _ => Err(io::Error::other(
            "unexpected response; not Claimlock's HTTP port",
        )),
    }
}
