//! `claimlock health`.

use std::io;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use claimlock_client::Health;
use clap::{ArgMatches, Args};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::connection::Ask;
use super::output::{self, Format, OutputForPeople};
use super::{Error, exit};

const HELP: &str = concat!(
    "\
Examples:
  Whether a service can be reached, and answers:
    claimlock health --endpoint https://claimlock.internal:7420

  In a container's health check, whatever callers have to show:
    claimlock health --over-http --call-timeout 2s

",
    exit::codes!(
        "
   0  serving
"
    )
);

/// What the HTTP port answers is a line; this is more than any.
const LONGEST_ANSWER: u64 = 16 * 1024;

/// Say whether the service can answer calls now
///
/// Asks the gRPC health service, which says so while Redis answers and the service is not shutting down.
#[derive(Args)]
#[command(after_help = HELP)]
pub(super) struct HealthCommand {
    /// Ask the service on this machine over its HTTP port, where neither TLS nor a credential is needed
    #[arg(long)]
    over_http: bool,

    /// That port, as claimlock serve has it [default: 127.0.0.1:7421]
    #[arg(long, value_name = "IP:PORT", env = "CLAIMLOCK_HTTP_ADDR")]
    http_addr: Option<String>,

    #[command(flatten)]
    output: OutputForPeople,

    #[command(flatten)]
    ask: Ask,
}

impl HealthCommand {
    pub(super) async fn run(self, matches: &ArgMatches) -> Result<ExitCode, Error> {
        let health = if self.over_http {
            let address = self
                .http_addr
                .as_deref()
                .filter(|address| !address.is_empty());
            let address = address.unwrap_or("127.0.0.1:7421");
            over_http(address, self.ask.call_timeout(matches)?).await?
        } else {
            self.ask.client(matches)?.health().await?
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
    let parsed = parsed.map_err(|_| failed(exit::USAGE, "this is not IP:PORT".to_owned()))?;
    let answer = match tokio::time::timeout(timeout, is_ready(parsed)).await {
        Ok(answer) => answer.map_err(|error| error.to_string()),
        Err(_) => Err("no answer came in time".to_owned()),
    };
    Ok(Health {
        serving: answer.map_err(|why| failed(exit::UNAVAILABLE, why))?,
        version: None,
    })
}

/// What is listened on with 0.0.0.0 or `[::]` is reached by it too, on the same machine.
async fn is_ready(address: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    let request = b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await?;
    let mut answer = Vec::new();
    stream.take(LONGEST_ANSWER).read_to_end(&mut answer).await?;
    match answer.get(..12) {
        Some(b"HTTP/1.1 200") => Ok(true),
        Some(b"HTTP/1.1 503") => Ok(false),
        _ => Err(io::Error::other(
            "what answers is not Claimlock's HTTP port",
        )),
    }
}
