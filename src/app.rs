//! Puts the service together: wire, health, serve, drain.

mod fd_limit;
mod http;
mod ledger;
mod readiness;

use crate::access::{BadCredentials, Gate};
use crate::config::{Fsync, Settings, SettingsError};
use crate::coordinator::Coordinator;
use crate::domain::duration::{Millis, Retention};
use crate::domain::limits::{Limits, MaxRetention};
use crate::ledger::{BadLedgerUrl, Ledger, LedgerSettings, MigrateError, Migrated, Schema};
use crate::metrics::{Metrics, TenantLimit};
use crate::rpc::{self, Ending, Health, Port, ServeSettings, Tls, TlsError};
use crate::store::embedded::{Embedded, EmbeddedError, EmbeddedSettings};
use crate::store::{Access, BadUrl, Store, StoreSettings};
use crate::telemetry::Telemetry;
use readiness::{Readiness, TiersUp};
use std::future::pending;
use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Why the service could not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An address that cannot be listened on.
    #[error("cannot listen on {address}: {source}: name another address with {flag}")]
    Listen {
        /// Which one.
        address: SocketAddr,
        /// The flag that names it.
        flag: &'static str,
        /// What the system said.
        source: std::io::Error,
    },
    /// The embedded server cannot be started.
    #[error(transparent)]
    Embedded(#[from] EmbeddedError),
    /// Settings that only show to be wrong when they are used.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The Redis URL cannot be used.
    #[error("redis-url: {0}")]
    RedisUrl(#[from] BadUrl),
    /// The ledger's URL cannot be used.
    #[error("ledger-url: {0}")]
    LedgerUrl(#[from] BadLedgerUrl),
    /// The credentials of callers cannot be had.
    #[error("credentials-file: {0}")]
    Credentials(#[from] BadCredentials),
    /// Callers cannot be spoken to by TLS with the certificates that were named.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The ledger's schema is not what is needed.
    #[error(transparent)]
    Schema(#[from] MigrateError),
    /// Signals cannot be waited for.
    #[error("cannot wait for signals: {0}")]
    Signals(std::io::Error),
}

/// What a message may hold beside the largest response: names, a request's body, the framing.
const MESSAGE_SLACK: usize = 4 * 1024 * 1024;
/// The part of what the delay leaves of the grace period that is kept when clean-ups have had their time, for the embedded
/// server; and the part of it by which the process is gone before the period ends, so that nobody kills it for being late.
const STOP_SHARE: u32 = 10;
const EXIT_SHARE: u32 = 20;
/// The part of the whole period that is left when the last spans have had their time.
const FLUSH_SHARE: u32 = 50;

/// Brings the ledger's schema to what this version needs.
///
/// # Errors
///
/// When that cannot be done.
pub async fn migrate(settings: &Settings) -> Result<Migrated, Error> {
    match ledger_settings(settings) {
        Some(settings) => Ok(Schema::at(&settings)?.migrate().await?),
        None => Ok(Migrated::default()),
    }
}

/// How the service gets at its ledger; none where Redis alone decides.
pub fn ledger_settings(settings: &Settings) -> Option<LedgerSettings> {
    ledger::settings(settings, &limits(settings))
}

/// How the service gets at its Redis; none where it has a server of its own.
pub fn redis_access(settings: &Settings) -> Option<Access> {
    let url = settings.redis_url.as_ref()?;
    let access = settings.redis_access.clone();
    Some(Access {
        url: url.expose().to_owned(),
        user: access.user,
        password: access.password,
        password_file: access.password_file,
        ca_file: access.ca_file,
        identity_files: access.identity_files,
    })
}

fn limits(settings: &Settings) -> Limits {
    Limits {
        max_retention: MaxRetention::new(
            Retention::largest(Millis::rounded_up(settings.max_retention)),
            settings.tenants.clone(),
        ),
        max_response_body: settings.max_response_body,
        max_response_headers: settings.max_response_headers,
        quotas: Arc::new(settings.quotas.clone()),
    }
}

/// Where the service listens.
#[derive(Debug)]
pub struct Listeners {
    /// For gRPC.
    pub grpc: TcpListener,
    /// For health and metrics over HTTP.
    pub http: TcpListener,
}

impl Listeners {
    /// Takes both ports; port 0 takes a free one.
    pub async fn bind(settings: &Settings) -> Result<Self, Error> {
        let bind = async |address: SocketAddr, flag| {
            TcpListener::bind(address)
                .await
                .map_err(|source| Error::Listen {
                    address,
                    flag,
                    source,
                })
        };
        Ok(Self {
            grpc: bind(settings.grpc_addr, "--grpc-addr").await?,
            http: bind(settings.http_addr, "--http-addr").await?,
        })
    }
}

/// Serves until SIGTERM or Ctrl-C. Says on the first line of standard output where it listens.
///
/// # Errors
///
/// When it cannot start.
pub async fn run_until_signalled(settings: Settings, telemetry: Telemetry) -> Result<(), Error> {
    let shutdown = CancellationToken::new();
    stop_on_signals(shutdown.clone())?;
    let listeners = Listeners::bind(&settings).await?;
    let grace = settings.drain_grace;
    let signalled = tokio::spawn({
        let shutdown = shutdown.clone();
        async move {
            shutdown.cancelled().await;
            Instant::now()
        }
    });
    run_announced(settings, listeners, shutdown, announce).await?;
    if let Ok(signalled) = signalled.await {
        telemetry
            .finish(signalled + grace - grace / FLUSH_SHARE)
            .await;
    }
    Ok(())
}

fn announce(listeners: &Listeners) {
    let address = |listener: &TcpListener| {
        listener
            .local_addr()
            .map_or_else(|_| "unknown".to_owned(), |address| address.to_string())
    };
    let line = format!(
        "claimlock serves gRPC on {} and HTTP on {}\n",
        address(&listeners.grpc),
        address(&listeners.http)
    );
    // Nobody may be reading it.
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(line.as_bytes()).and_then(|()| out.flush());
}

fn stop_on_signals(shutdown: CancellationToken) -> Result<(), Error> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate()).map_err(Error::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(Error::Signals)?;
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => tracing::info!("SIGTERM: draining"),
            _ = interrupt.recv() => tracing::info!("interrupted: draining"),
        }
        shutdown.cancel();
    });
    Ok(())
}

/// Serves on the listeners until `shutdown` is cancelled, then drains within the grace period.
///
/// # Errors
///
/// When it cannot start.
pub async fn run(
    settings: Settings,
    listeners: Listeners,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    run_announced(settings, listeners, shutdown, |_| ()).await
}

/// The same, and calls `announce` once nothing can fail any more: whoever reads an address shall find a service there.
async fn run_announced(
    settings: Settings,
    listeners: Listeners,
    shutdown: CancellationToken,
    announce: impl FnOnce(&Listeners),
) -> Result<(), Error> {
    let Some(redis) = redis_access(&settings) else {
        let embedded = Embedded::start(EmbeddedSettings {
            data_dir: settings.data_folder()?,
            fsync_always: settings.embedded_fsync == Fsync::Always,
        })
        .await?;
        let redis = embedded.redis_url().as_str().into();
        let served = serve(&settings, redis, listeners, shutdown, announce).await;
        let end = match &served {
            Ok(end) => *end,
            // Nobody has asked it anything yet.
            Err(_) => Instant::now() + settings.drain_grace,
        };
        embedded
            .stop(end.saturating_duration_since(Instant::now()))
            .await;
        return served.map(drop);
    };
    serve(&settings, redis, listeners, shutdown, announce).await?;
    Ok(())
}

fn gate(settings: &Settings) -> Result<Gate, BadCredentials> {
    match &settings.credentials_file {
        Some(path) => Gate::guarded(path.clone()),
        None => {
            tracing::info!(
                "everybody who reaches the service is let in: there is no credentials-file"
            );
            Ok(Gate::open())
        }
    }
}

/// Serves until `shutdown` is cancelled and drains; returns by when the rest must be done.
async fn serve(
    settings: &Settings,
    redis: Access,
    listeners: Listeners,
    shutdown: CancellationToken,
    announce: impl FnOnce(&Listeners),
) -> Result<Instant, Error> {
    let metrics = Metrics::new(
        env!("CARGO_PKG_VERSION"),
        TenantLimit(settings.metrics_tenants as usize),
    );
    let gate = gate(settings)?;
    let tls = settings.tls.clone();
    let tls = tls
        .map(|files| Tls::open(files, metrics.clone()))
        .transpose()?;
    let limits = limits(settings);
    let sealer = settings.sealer.clone();
    if let Some(key) = sealer.key_ids().next().filter(|_| sealer.is_on()) {
        tracing::info!(key, "responses and checkpoints are sealed");
    }
    let store = Store::open(
        redis,
        StoreSettings {
            connections: settings.redis_connections,
            calls_at_once: settings.redis_calls_at_once as usize,
            timeout: settings.store_timeout,
            memory: Millis::rounded_up(settings.memory),
            max_retention: limits.max_retention.clone(),
        },
        sealer.clone(),
        metrics.clone(),
    )?;
    let ledger = ledger::settings(settings, &limits)
        .map(|settings| Ledger::open(settings, sealer, metrics.clone()))
        .transpose()?;
    let mut useless = match &ledger {
        Some(ledger) => {
            let may_migrate = settings.ledger.may_migrate;
            ledger::prepare(ledger.clone(), may_migrate, limits.clone()).await?
        }
        None => tokio::spawn(pending()),
    };
    let (redis_up, ledger_up) = (store.watch(), ledger.as_ref().map(Ledger::watch));
    let coordinator = Coordinator::new(store, ledger, limits, metrics.clone());
    let tiers_up = TiersUp {
        redis: redis_up,
        ledger: ledger_up,
        without_redis: coordinator.can_do_without_redis(),
    };

    announce(&listeners);
    let health = Health::new().await;
    let (ready, readiness) = watch::channel(Readiness::RedisAway);
    let ending = Ending::default();
    let pages = http::Pages {
        readiness,
        metrics: metrics.clone(),
    };
    tokio::spawn(http::serve(listeners.http, pages, ending.cut.clone()));
    let serve_settings = ServeSettings {
        max_message: settings.max_response_body + settings.max_response_headers + MESSAGE_SLACK,
        max_connections: fd_limit::room_for(settings),
        request_memory: settings.request_memory,
        max_connection_age: settings.max_connection_age,
        drain_grace: settings.drain_grace,
    };
    let mut grpc = tokio::spawn(rpc::serve(
        Port {
            listener: listeners.grpc,
            tls,
        },
        coordinator.clone(),
        health.clone(),
        metrics,
        gate,
        serve_settings,
        ending.clone(),
    ));

    let failed = tokio::select! {
        () = tiers_up.tell(&health, &ready) => None,
        () = shutdown.cancelled() => None,
        error = &mut useless => error.ok(),
    };
    useless.abort();
    if let Some(error) = &failed {
        tracing::error!(%error, "the ledger cannot be used: shutting down");
    }

    let end = Instant::now() + settings.drain_grace;
    readiness::set(&health, &ready, Readiness::Ending).await;
    // Load balancers get this long to notice; calls are served all the while.
    tokio::time::sleep(settings.drain_delay).await;
    let left = end.saturating_duration_since(Instant::now());
    let late = || tracing::warn!("calls did not finish within the grace period: telling them so");
    tokio::select! {
        _ = &mut grpc => {}
        () = ending.within(left, late) => {
            // It ends at once now.
            let _ = grpc.await;
        }
    }
    coordinator.finish_cleanups(end - left / STOP_SHARE).await;
    ending.cut.cancel();
    tracing::info!("stopped");
    match failed {
        Some(error) => Err(error.into()),
        None => Ok(end - left / EXIT_SHARE),
    }
}
