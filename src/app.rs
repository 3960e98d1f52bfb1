//! Server startup, component wiring and graceful shutdown.

mod fd_limit;
mod http;
mod ledger;
mod readiness;

use crate::access::{Authenticator, CredentialsError};
use crate::application;
use crate::config::{Config, Fsync, oom_kills};
use crate::coordinator::Coordinator;
use crate::ledger::{Ledger, LedgerSettings, MigrateError, Migrated, Schema};
use crate::metrics::{Metrics, TenantLimit};
use crate::rpc::{self, GracefulShutdown, Health, Port, ServeSettings, Tls, TlsError};
use crate::store::embedded::{Embedded, EmbeddedError, EmbeddedSettings, Loss, MemorySettings};
use crate::store::{BadUrl, ConnectOptions, LockStore, Protection, Quorum, Store, StoreSettings};
use claimlock_common::postgres::connector::BadLedgerUrl;
use claimlock_common::settings::{SettingsError, StepsDatabase};
use claimlock_common::shutdown::stop_on_signals;
use claimlock_common::telemetry::Telemetry;
use claimlock_common::{log_queue, trace};
use claimlock_domain::duration::{Millis, Retention};
use claimlock_domain::limits::{Limits, MaxRetention};
use readiness::{BackendHealth, Readiness};
use std::future::pending;
use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// A startup failure or fatal runtime error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A listener could not be bound.
    #[error("cannot listen on {address}: {source}; choose another address with {flag}")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The flag that sets the address.
        flag: &'static str,
        /// The OS error.
        source: std::io::Error,
    },
    /// The embedded store failed to start.
    #[error(transparent)]
    Embedded(#[from] EmbeddedError),
    /// A setting was found to be invalid on first use.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The Redis URL is invalid.
    #[error("redis-url: {0}")]
    RedisUrl(#[from] BadUrl),
    /// The ledger URL is invalid.
    #[error("ledger-url: {0}")]
    LedgerUrl(#[from] BadLedgerUrl),
    /// The credentials file could not be loaded.
    #[error("credentials-file: {0}")]
    Credentials(#[from] CredentialsError),
    /// The TLS certificates or key could not be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The ledger schema is incompatible or could not be migrated.
    #[error(transparent)]
    Schema(#[from] MigrateError),
    /// The signal handlers could not be installed.
    #[error("cannot install signal handlers: {0}")]
    Signals(std::io::Error),
}

/// Message size allowed on top of the largest stored response, for names, request body and framing.
const MESSAGE_OVERHEAD: usize = 4 * 1024 * 1024;
/// Cleanups must finish with 1/10 of the drain time (grace period minus drain delay) left, which is
/// reserved for stopping the embedded store.
const STOP_DIVISOR: u32 = 10;
/// Shutdown finishes with 1/20 of the drain time left, so that the process is not killed.
const EXIT_DIVISOR: u32 = 20;
/// The final span flush must finish with 1/50 of the whole grace period left.
const FLUSH_DIVISOR: u32 = 50;
/// So that an unresponsive collector does not use up the grace period.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Applies pending ledger migrations.
///
/// # Errors
///
/// Fails if the ledger URL is invalid, PostgreSQL is unreachable or a migration fails.
pub async fn migrate(settings: &Config) -> Result<Migrated, Error> {
    match ledger_options(settings) {
        Some(settings) => Ok(Schema::at(&settings)?.migrate().await?),
        None => Ok(Migrated::default()),
    }
}

/// The ledger connection settings, or `None` if no ledger is configured.
pub(crate) fn ledger_options(settings: &Config) -> Option<LedgerSettings> {
    ledger::settings(settings, &limits(settings))
}

/// The Redis connection settings, or `None` if the embedded store is used.
pub(crate) fn redis_options(settings: &Config) -> Option<ConnectOptions> {
    let url = settings.redis_url.as_ref()?;
    let access = settings.redis_access.clone();
    Some(ConnectOptions {
        url: url.expose().to_owned(),
        user: access.user,
        password: access.password,
        password_file: access.password_file,
        ca_file: access.ca_file,
        identity_files: access.identity_files,
    })
}

/// The connection settings of the lock quorum's members. They share only Redis's TLS files.
pub(crate) fn quorum_options(settings: &Config) -> Vec<ConnectOptions> {
    let members = settings.lock_quorum.iter().flat_map(|q| &q.members);
    let options = members.map(|url| ConnectOptions {
        ca_file: settings.redis_access.ca_file.clone(),
        identity_files: settings.redis_access.identity_files.clone(),
        ..url.expose().into()
    });
    options.collect()
}

pub(crate) fn store_settings(settings: &Config) -> StoreSettings {
    StoreSettings {
        connections: settings.redis_connections,
        batch_size: settings.redis_batch_size as usize,
        timeout: settings.store_timeout,
        memory: Millis::rounded_up(settings.memory),
        max_retention: limits(settings).max_retention,
    }
}

fn limits(settings: &Config) -> Limits {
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

/// The server's listening sockets.
#[derive(Debug)]
pub struct Listeners {
    /// For gRPC.
    pub grpc: TcpListener,
    /// For health and metrics over HTTP.
    pub http: TcpListener,
}

impl Listeners {
    /// Binds both ports. Port 0 selects a free port.
    pub async fn bind(settings: &Config) -> Result<Self, Error> {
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

/// Serves until SIGTERM or Ctrl-C. Prints the listen addresses as the first line of stdout.
pub(crate) async fn run_process(settings: Config, telemetry: Telemetry) -> Result<(), Error> {
    let shutdown = CancellationToken::new();
    stop_on_signals(shutdown.clone()).map_err(Error::Signals)?;
    if settings.exit_on_stdin_close {
        let shutdown = shutdown.clone();
        // Not a blocking task, which the runtime would wait for after a signal.
        std::thread::spawn(move || {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            tracing::info!("standard input closed: draining");
            shutdown.cancel();
        });
    }
    if redis_options(&settings).is_none() {
        crate::store::embedded::restrict_umask(&settings.effective_data_dir()?);
    }
    trace::record_identifiers(settings.trace_identifiers);
    let listeners = Listeners::bind(&settings).await?;
    let grace = settings.drain_grace;
    let signalled = tokio::spawn({
        let shutdown = shutdown.clone();
        async move {
            shutdown.cancelled().await;
            Instant::now()
        }
    });
    run(settings, listeners, shutdown, announce).await?;
    if let Ok(signalled) = signalled.await {
        let limit = signalled + grace - grace / FLUSH_DIVISOR;
        (telemetry.finish(limit.min(Instant::now() + FLUSH_TIMEOUT))).await;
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
    // stdout may share a full pipe with stderr.
    tokio::task::spawn_blocking(move || {
        log_queue::flush();
        // Ignore errors: stdout may be closed.
        let mut out = std::io::stdout().lock();
        let _ = out.write_all(line.as_bytes()).and_then(|()| out.flush());
    });
}

/// Serves on the listeners until `shutdown` is cancelled, then drains within the grace period.
/// Calls `announce` once startup can no longer fail, so that clients can rely on its addresses.
pub async fn run(
    settings: Config,
    listeners: Listeners,
    shutdown: CancellationToken,
    announce: impl FnOnce(&Listeners),
) -> Result<(), Error> {
    let Some(redis) = redis_options(&settings) else {
        let embedded = start_embedded(&settings).await?;
        let redis = embedded.redis_url().as_str().into();
        let loss = embedded.loss();
        let served = serve(&settings, redis, loss, listeners, shutdown, announce).await;
        let end = match &served {
            Ok(end) => *end,
            // There is no shutdown deadline, so allow a full grace period.
            Err(_) => Instant::now() + settings.drain_grace,
        };
        embedded
            .stop(end.saturating_duration_since(Instant::now()))
            .await;
        return served.map(drop);
    };
    serve(&settings, redis, None, listeners, shutdown, announce).await?;
    Ok(())
}

async fn start_embedded(settings: &Config) -> Result<Embedded, Error> {
    let embedded = EmbeddedSettings {
        data_dir: settings.effective_data_dir()?,
        fsync_always: settings.embedded_fsync == Fsync::Always,
        search_path: std::env::var_os("PATH").unwrap_or_default(),
        memory: MemorySettings {
            configured: settings.embedded_max_memory,
            derived: settings.derived_embedded_memory(),
            oom_kills,
        },
    };
    Ok(Embedded::start(embedded).await?)
}

fn authenticator(settings: &Config) -> Result<Authenticator, CredentialsError> {
    match &settings.credentials_file {
        Some(path) => Authenticator::guarded(path.clone()),
        None => {
            tracing::info!("authentication is disabled: credentials-file is not set");
            Ok(Authenticator::open())
        }
    }
}

/// Set in the build of `make run`, which has the same path as an optimised one; see `.config/quick-build.toml`.
pub(crate) const BUILD_WARNING: Option<&str> = match option_env!("QUICK_BUILD") {
    Some(_) => Some(
        "this quick build runs slowly; for production or benchmarks, use `cargo build --release`",
    ),
    None => None,
};

/// Serves until `shutdown` is cancelled, then drains. Returns the deadline for the remaining
/// shutdown steps.
async fn serve(
    settings: &Config,
    redis: ConnectOptions,
    embedded_loss: Option<&Loss>,
    listeners: Listeners,
    shutdown: CancellationToken,
    announce: impl FnOnce(&Listeners),
) -> Result<Instant, Error> {
    let (version, commit) = (env!("CARGO_PKG_VERSION"), env!("BUILD_COMMIT"));
    let metrics = Metrics::new(version, TenantLimit(settings.metrics_tenants as usize));
    let authenticator = authenticator(settings)?;
    let tls = settings.tls.clone();
    let tls = tls
        .map(|files| Tls::open(files, metrics.clone()))
        .transpose()?;
    tracing::info!(version, commit, "starting");
    if let Some(warning) = BUILD_WARNING {
        tracing::warn!("{warning}");
    }
    let databases: Result<_, _> = settings
        .steps_databases
        .iter()
        .map(StepsDatabase::open)
        .collect();
    let databases = databases.map_err(|error| SettingsError::new(error.to_string()))?;
    let monitor = application::monitor(databases, metrics.clone());
    let _monitor = AbortOnDropHandle::new(tokio::spawn(monitor));
    let limits = limits(settings);
    let encryptor = settings
        .encryptor
        .clone()
        .with_compression(settings.compress_responses);
    if let Some(key) = encryptor.key_ids().next().filter(|_| encryptor.is_on()) {
        tracing::info!(
            key,
            "encryption at rest is enabled for responses and checkpoints"
        );
    }
    let store = Store::open(
        redis,
        store_settings(settings),
        encryptor.clone(),
        metrics.clone(),
    )?;
    match settings.strict {
        Some(true) => store.require_noeviction(),
        None => store.refuse_evictable_grants(),
        Some(false) => {}
    }
    if settings.redis_assume_noeviction {
        store.assume_noeviction();
    }
    if let Some(ttl) = settings.ledger_cache_ttl {
        store.set_cache_ttl(Millis::rounded_up(ttl));
    }
    if settings.ledger.url.is_some() {
        store.use_as_cache();
    }
    if let Some(loss) = embedded_loss {
        store.record_embedded_loss(loss);
    }
    if let Some(name) = &settings.record_data_loss {
        store.record_data_loss(name.clone());
    }
    let refuses_possible_loss = settings.refuse_claims_after_possible_data_loss;
    let refuses = settings.refuse_claims_after_data_loss;
    let (has_claims, has_locks) = (
        settings.ledger.url.is_none(),
        settings.lock_quorum.is_none(),
    );
    if has_claims || has_locks {
        store.protect(Protection {
            claims: has_claims && refuses,
            // The clients' test servers have both settings, and a test may flush the store.
            locks: has_locks && (refuses || !settings.exit_on_stdin_close),
            is_shared: settings.redis_url.is_some(),
        });
    }
    let ledger = ledger::settings(settings, &limits)
        .map(|settings| Ledger::open(settings, encryptor, metrics.clone()))
        .transpose()?;
    let mut ledger_task = AbortOnDropHandle::new(match &ledger {
        Some(ledger) => {
            let variables = settings.ledger.redirecting_variables();
            if settings.strict == Some(true) || refuses || !variables.is_empty() {
                ledger.require_confirmation(variables);
            }
            if refuses {
                ledger.guard_failovers(settings.ledger_standbys, refuses_possible_loss);
            }
            ledger.set_cached(!settings.no_ledger_cache);
            let may_migrate = settings.ledger.may_migrate;
            ledger::prepare(ledger.clone(), may_migrate, limits.clone()).await?
        }
        None => tokio::spawn(pending()),
    });
    let (redis_up, ledger_up) = (store.watch(), ledger.as_ref().map(Ledger::watch));
    let ledger_gate = ledger.as_ref().map(Ledger::watch_gate);
    let (locks, quorum_up) = match &settings.lock_quorum {
        Some(config) => {
            let quorum = Quorum::open(quorum_options(settings), config.max_lease, store.clone())?;
            (LockStore::Quorum(quorum.clone()), Some(quorum.watch()))
        }
        None => (LockStore::Main(store.clone()), None),
    };
    let coordinator = Coordinator::new(
        store.clone(),
        locks,
        ledger,
        limits,
        metrics.clone(),
        refuses,
    );
    let backends = BackendHealth {
        redis: redis_up,
        ledger: ledger_up,
        ledger_gate,
        refuses_after_loss: refuses,
        quorum: quorum_up,
        without_redis: coordinator.can_do_without_redis(),
        jwks: authenticator.watch_ready(),
    };

    announce(&listeners);
    let health = Health::new(metrics.ages().clone()).await;
    let (ready, readiness) = watch::channel(Readiness::RedisUnavailable);
    let graceful = GracefulShutdown::default();
    let state = http::HttpState {
        readiness,
        store,
        metrics: metrics.clone(),
        health: health.clone(),
    };
    tokio::spawn(http::serve(listeners.http, state, graceful.cut.clone()));
    let serve_settings = ServeSettings {
        max_message: settings.max_response_body + settings.max_response_headers + MESSAGE_OVERHEAD,
        max_connections: fd_limit::max_connections(settings),
        request_memory: settings.request_memory,
        max_connection_age: settings.max_connection_age,
        max_stream_duration: settings.max_stream_duration,
        drain_grace: settings.drain_grace,
        http_api: settings.http_api,
    };
    let mut grpc = tokio::spawn(rpc::serve(
        Port {
            listener: listeners.grpc,
            tls,
        },
        coordinator.clone(),
        health.clone(),
        metrics,
        authenticator,
        serve_settings,
        graceful.clone(),
    ));

    let failed = tokio::select! {
        () = backends.publish(&health, &ready) => None,
        () = shutdown.cancelled() => None,
        error = &mut ledger_task => error.ok(),
    };
    ledger_task.abort();
    if let Some(error) = &failed {
        tracing::error!(%error, "the ledger cannot be used: shutting down");
    }

    let end = Instant::now() + settings.drain_grace;
    readiness::set(&health, &ready, Readiness::ShuttingDown).await;
    // Keep serving while load balancers notice the readiness change.
    tokio::time::sleep(settings.drain_delay).await;
    let left = end.saturating_duration_since(Instant::now());
    let late = || tracing::warn!("requests did not finish within the grace period; aborting them");
    tokio::select! {
        _ = &mut grpc => {}
        () = graceful.within(left, late) => {
            // Returns immediately at this point.
            let _ = grpc.await;
        }
    }
    let limit = end - left / STOP_DIVISOR;
    tokio::join!(
        coordinator.finish_cleanups(limit),
        coordinator.save_data_losses(limit)
    );
    graceful.cut.cancel();
    tracing::info!("stopped");
    match failed {
        Some(error) => Err(error.into()),
        None => Ok(end - left / EXIT_DIVISOR),
    }
}
