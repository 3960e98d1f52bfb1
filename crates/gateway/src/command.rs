//! `claimlock gateway`: the flags and startup of the HTTP gateway.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{ArgGroup, Args};
use futures_util::FutureExt as _;
use http::{HeaderName, HeaderValue};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::{
    Address, Cors, Defaults, ProblemBody, Rule, Scope, Server, Upstream, raise_file_limit,
    retention,
};
use claimlock_common::settings::{
    ClientArgs, LogFormat, LogLevel, LogSettings, SettingsError, any_duration, any_size,
};
use claimlock_common::shutdown::stop_on_signals;
use claimlock_common::{log_queue, telemetry};

const SPAN_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

const HELP: &str = "\
A replay does not reach the upstream or its authentication. With --scope-credential-header, a \
rotated credential is a new scope, in which a retry runs again.

Route options:
  key=optional|required|exempt    without a key: pass (default) or 400;
                                  exempt never protects
  methods=METHOD,...              what key=required and event-id apply to
                                  (default POST,PATCH)
  on-failure=uncertain|take-over  after an unknown outcome, a retry gets 409
                                  (default) or runs again
  wait=DURATION                   a duplicate waits for the response
  store=STATUS[-STATUS],...       the statuses to store and replay
  free=STATUS[-STATUS],...|none   the statuses after which a retry runs:
                                  default, 307, 308, 400-499 and 503 only
  fail-open=true|false            forward unprotected if Claimlock is down
  retention=DURATION              how long keys are kept
  response-retention=DURATION     the response expires before its key
  event-id=header:NAME|json:/ID   deduplicate webhooks by their event ID
  event-id=all:SOURCE,...         an ID that combines headers or JSON fields

Examples:
  Behind a proxy that authenticates users and sets X-User-Id:
    claimlock gateway --listen 127.0.0.1:8080 \\
        --upstream http://127.0.0.1:3000 --scope-header x-user-id

  With one scope per API key, and a key required except for webhooks:
    claimlock gateway --upstream http://127.0.0.1:3000 \\
        --scope-credential-header authorization \\
        --route '/ key=required' --route '/webhooks key=exempt'

  In front of a webhook receiver that rejects invalid signatures:
    claimlock gateway --upstream unix:/run/app.sock \\
        --route '/hooks/stripe event-id=json:/id'";

/// Add Idempotency-Key support to any HTTP service, as a reverse proxy
///
/// Forwards each write request with a key once, and replays its response to retries. All
/// other requests stream through. Runs until SIGTERM or Ctrl-C.
#[derive(Args)]
#[command(after_help = HELP)]
pub struct Gateway {
    /// Address for HTTP/1.1 requests
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:8080")]
    listen: SocketAddr,

    /// Address for /healthz, /readyz and /metrics, which are otherwise not served
    #[arg(long, value_name = "IP:PORT")]
    admin_listen: Option<SocketAddr>,

    #[command(flatten)]
    upstream: UpstreamArgs,

    #[command(flatten)]
    scope: ScopeArgs,

    /// A path prefix and its options, such as '/v1/charges key=required'. Can be repeated
    #[arg(long, value_name = "RULE", value_parser = Rule::parse)]
    route: Vec<Rule>,

    /// A browser origin that may read errors and replays, or * for all. Can be repeated
    #[arg(long, value_name = "ORIGIN", value_parser = Cors::parse_origin)]
    cors_origin: Vec<HeaderValue>,

    /// The body of errors. Its strings may contain {kind}, {status}, {title} and {detail}
    #[arg(long, value_name = "JSON", value_parser = ProblemBody::parse)]
    problem_body: Option<ProblemBody>,

    /// How long a key stays in flight after the gateway dies
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    lease: Duration,

    /// How long keys and responses are kept [default: 24h, or the server's maximum if that is lower]
    #[arg(long, value_name = "DURATION", value_parser = retention)]
    retention: Option<Duration>,

    /// Largest body of a protected request
    #[arg(long, value_name = "SIZE", default_value = "8MiB", value_parser = any_size)]
    max_body: usize,

    /// Time allowed for receiving the body of a protected request
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = any_duration)]
    body_timeout: Duration,

    /// Largest response body to store; a larger one is sent but cannot be replayed
    #[arg(long, value_name = "SIZE", default_value = "1MiB", value_parser = any_size)]
    max_response: usize,

    /// Total size of buffered bodies; a protected request counts with its body plus --max-response
    #[arg(long, value_name = "SIZE", default_value = "512MiB", value_parser = any_size)]
    max_memory: usize,

    /// How long shutdown waits for unprotected requests and streams; protected requests finish
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = any_duration)]
    drain_grace: Duration,

    /// Log format
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "text",
        value_parser = PossibleValuesParser::new(["text", "json"])
            .map(|name| if name == "json" { LogFormat::Json } else { LogFormat::Text }),
    )]
    log_format: LogFormat,

    /// Log level, or directives such as info,claimlock=debug
    #[arg(long, value_name = "LEVEL", default_value = "info", value_parser = LogLevel::parse)]
    log_level: LogLevel,

    #[command(flatten)]
    connection: ClientArgs,
}

#[derive(Args)]
struct UpstreamArgs {
    /// The service to protect: http://HOST:PORT, https://HOST:PORT or unix:PATH
    #[arg(long, value_name = "URL", value_parser = Address::parse)]
    upstream: Address,

    /// PEM CA certificates that verify an https upstream [default: system trust store]
    #[arg(long, value_name = "PATH")]
    upstream_ca_file: Option<PathBuf>,

    /// Time that the upstream has for the whole response to a protected request
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = any_duration)]
    upstream_timeout: Duration,

    /// Send the upstream's name in the Host header, instead of the caller's value
    #[arg(long)]
    rewrite_host: bool,
}

#[derive(Args)]
#[command(group = ArgGroup::new("caller").multiple(true))]
struct ScopeArgs {
    /// Keys belong to the user in this header, which a trusted proxy must set. Scope headers can be repeated and combined
    #[arg(long, value_name = "NAME", group = "caller")]
    scope_header: Vec<HeaderName>,

    /// Keys belong to the SHA-256 of this header, such as authorization or x-api-key
    #[arg(long, value_name = "NAME", group = "caller")]
    scope_credential_header: Vec<HeaderName>,

    /// Adds a header that callers may omit to the scope, such as one that selects an account
    #[arg(long, value_name = "NAME", requires = "caller")]
    scope_optional_header: Vec<HeaderName>,

    /// All callers share their keys, so anyone who knows a key can receive its response
    #[arg(long, conflicts_with_all = ["caller", "scope_optional_header"])]
    scope_shared: bool,
}

impl Gateway {
    /// Serves until SIGTERM or Ctrl-C. `commit` identifies the build in the metrics.
    pub async fn run(self, commit: &'static str) -> Result<(), Error> {
        if self.max_memory < self.max_body.saturating_add(self.max_response) {
            let text = "--max-memory must be at least --max-body plus --max-response";
            return Err(SettingsError::new(text).into());
        }
        if !(1..=3600).contains(&self.lease.as_secs()) {
            return Err(SettingsError::new("--lease must be between 1s and 1h").into());
        }
        let settings = self.connection.load()?;
        let call_timeout = settings.call_timeout;
        let client = settings.client()?;
        let args = self.upstream;
        let (ca_file, timeout) = (args.upstream_ca_file.as_deref(), args.upstream_timeout);
        let upstream = Upstream::new(args.upstream, ca_file, timeout, args.rewrite_host)
            .map_err(SettingsError::new)?;
        let (format, level) = (self.log_format, self.log_level);
        let (traces, warnings) = telemetry::traces();
        let log = LogSettings { format, level };
        let telemetry = telemetry::start("claimlock-gateway", &log, traces.as_ref())?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }

        let args = self.scope;
        let scope = Scope::new(
            args.scope_credential_header,
            args.scope_header,
            args.scope_optional_header,
        );
        let mut layer = scope
            .layer(client.clone())
            .lease(self.lease)
            .max_body(self.max_body)
            .body_timeout(self.body_timeout)
            .max_response(self.max_response)
            .max_memory(self.max_memory);
        if let Some(retention) = self.retention {
            layer = layer.retention(retention);
        }
        let longest_attempt = upstream.late_timeout();
        let defaults = Defaults {
            layer,
            upstream,
            webhook_wait: longest_attempt.saturating_add(self.lease),
            has_scope: args.scope_shared || scope.headers().next().is_some(),
        };
        let (cors, problem_body) = (Cors(self.cors_origin), self.problem_body);
        let server = Server::new(defaults, scope, self.route, cors, problem_body)
            .map_err(SettingsError::new)?;

        let stop = CancellationToken::new();
        stop_on_signals(stop.clone()).map_err(Error::Signals)?;
        raise_file_limit();
        let (socket, address) = bind(self.listen).await?;
        let mut announcement = format!("listening on http://{address}");
        if let Some(address) = self.admin_listen {
            let (socket, address) = bind(address).await?;
            announcement += &format!("\nhealth checks and metrics on http://{address}");
            server.spawn_admin(socket, stop.clone(), commit);
        }
        // stdout may share a full pipe with stderr.
        let announced =
            tokio::task::spawn_blocking(move || writeln!(io::stdout(), "{announcement}"));
        if let Ok(Ok(Err(error))) = tokio::time::timeout(log_queue::MAX_LAG, announced).await
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            return Err(Error::Output(error));
        }

        // A protected request continues after its caller has disconnected.
        let steps = [
            self.body_timeout,
            server.longest_wait(),
            call_timeout,
            longest_attempt,
            call_timeout,
            self.lease,
        ];
        let longest = steps
            .into_iter()
            .fold(Duration::ZERO, Duration::saturating_add);
        let serving = server.serve(
            socket,
            stop.clone(),
            self.drain_grace,
            client.finish(longest),
        );
        let (stopped, ()) = tokio::join!(stop.cancelled().map(|()| Instant::now()), serving);
        let grace_left = self.drain_grace.saturating_sub(stopped.elapsed());
        let limit = Instant::now() + grace_left.min(SPAN_FLUSH_TIMEOUT);
        telemetry.finish(limit).await;
        Ok(())
    }
}

async fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), Error> {
    let bound = TcpListener::bind(address).await;
    let bound = bound.and_then(|socket| socket.local_addr().map(|address| (socket, address)));
    bound.map_err(|source| Error::Listen { address, source })
}

/// Why the gateway did not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting is invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// Logging did not start.
    #[error(transparent)]
    Telemetry(#[from] telemetry::Error),
    /// Installing signal handlers failed.
    #[error("cannot install signal handlers: {0}")]
    Signals(#[source] io::Error),
    /// A listener could not be bound.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The OS error.
        source: io::Error,
    },
    /// Printing the listen addresses failed.
    #[error("cannot write to standard output: {0}")]
    Output(#[source] io::Error),
}
