//! Builds the server's [`Config`] from all sources.

use std::collections::HashMap;

use super::{
    Config, LoadedConfig, cgroup, encryption, environment, ledger, limits, listeners,
    observability, quorum, quotas, schema, store, strict, tenants, tls,
};
use claimlock_common::settings::file::{CONFIG, ConfigFile};
use claimlock_common::settings::setting;
use claimlock_common::settings::sources::{RawValues, Sources};
use claimlock_common::settings::{Origin, SettingsError, steps, values};
use claimlock_domain::quota::Quotas;

pub(super) fn load(flags: &RawValues, file: &ConfigFile) -> Result<LoadedConfig, SettingsError> {
    environment::refuse_removed_variable()?;
    let mut sources = Sources::new(flags, &file.server);
    if let Some(size) = cgroup::memory_limit().and_then(listeners::request_memory_within) {
        sources.set_default(&listeners::REQUEST_MEMORY, size);
    }
    let mut settings = read(&mut sources)?;
    for (name, values) in &file.tenants {
        tenants::add(&mut sources, &mut settings, &file.path, name, values)?;
    }
    let all = setting::settings(schema::SERVER).chain([&CONFIG]);
    let known = Vec::from_iter(all.map(|setting| setting::variable(setting.name)));
    let mut warnings = environment::unknown_variables(std::env::vars_os(), &known);
    let (traces, trace_warnings) = claimlock_common::telemetry::traces();
    warnings.extend(trace_warnings);
    warnings.extend(strict::warnings(flags, &sources, &settings));
    warnings.extend(encryption::warning(&sources));
    warnings.extend(ledger::warning(&settings.ledger));
    warnings.extend(ledger::refusal_warning(&settings));
    settings.refuse_claims_after_data_loss |= settings.refuse_claims_after_possible_data_loss;
    if settings.redis_url.is_some() {
        // In a file, the printed default would count as set, which `--strict` refuses.
        let mut shown = sources.effective.iter_mut();
        let fsync = shown.find(|it| it.name == store::EMBEDDED_FSYNC.name);
        if let Some(fsync) = fsync.filter(|it| it.origin == Origin::Default) {
            fsync.value = Err("not used with redis-url".to_owned());
        }
    }
    Ok(LoadedConfig {
        protection: listeners::require_protection(&sources, &settings),
        settings,
        effective: sources.effective,
        is_for_client: false,
        traces,
        warnings,
    })
}

pub(super) fn defaults() -> Config {
    read(&mut Sources::default()).expect("the defaults are valid")
}

/// `claimlock config` prints the settings in the order in which they are read here.
fn read(sources: &mut Sources) -> Result<Config, SettingsError> {
    let strict = sources.optional(&schema::STRICT, values::boolean)?;
    let grpc_addr = sources.get(&listeners::GRPC_ADDR, values::address)?;
    let http_addr = sources.get(&listeners::HTTP_ADDR, values::address)?;
    let after_loss;
    let mut settings = Config {
        strict,
        grpc_addr,
        http_addr,
        http_api: !sources.switch(&listeners::NO_HTTP_API)?,
        tls: tls::read(sources)?,
        insecure: sources.switch(&tls::INSECURE)?,
        credentials_file: sources.optional(&listeners::CREDENTIALS_FILE, values::path)?,
        no_credentials: sources.switch(&listeners::NO_CREDENTIALS)?,
        redis_url: store::redis_url(sources)?,
        redis_access: store::redis_access(sources)?,
        redis_connections: sources.count(&store::CONNECTIONS)?,
        redis_assume_noeviction: sources.switch(&store::ASSUME_NOEVICTION)?,
        redis_batch_size: sources.count(&store::BATCH_SIZE)?,
        store_timeout: sources.duration(&store::TIMEOUT)?,
        data_dir: store::data_dir(sources)?,
        embedded_fsync: sources.get(&store::EMBEDDED_FSYNC, store::fsync)?,
        embedded_max_memory: store::embedded_max_memory(sources)?,
        refuse_claims_after_data_loss: {
            after_loss = sources.switch(&store::REFUSE_AFTER_LOSS)?;
            after_loss
        },
        record_data_loss: sources.optional(&store::RECORD_LOSS, |name| Ok(name.to_owned()))?,
        lock_quorum: quorum::read(sources)?,
        ledger: ledger::read(sources)?,
        ledger_cache_ttl: listeners::optional_limit(sources, &ledger::CACHE_TTL)?,
        no_ledger_cache: sources.switch(&ledger::NO_CACHE)?,
        ledger_standbys: sources.get(&ledger::STANDBYS, ledger::standbys)?,
        refuse_claims_after_possible_data_loss: ledger::refuses_possible_loss(sources, after_loss)?,
        steps_databases: steps::read(sources)?,
        encryptor: encryption::read(sources)?,
        compress_responses: sources.switch(&limits::COMPRESS_RESPONSES)?,
        max_retention: sources.duration(&limits::MAX_RETENTION)?,
        tenants: HashMap::new(),
        memory: sources.duration(&limits::TOKEN_RETENTION)?,
        max_response_body: sources.size(&limits::MAX_RESPONSE_BODY)?,
        max_response_headers: sources.size(&limits::MAX_RESPONSE_HEADERS)?,
        drain_delay: sources.duration(&listeners::DRAIN_DELAY)?,
        drain_grace: sources.duration(&listeners::DRAIN_GRACE)?,
        exit_on_stdin_close: sources.switch(&listeners::EXIT_ON_STDIN_CLOSE)?,
        max_connections: sources.count(&listeners::MAX_CONNECTIONS)?,
        request_memory: sources.size(&listeners::REQUEST_MEMORY)?,
        max_connection_age: listeners::optional_limit(sources, &listeners::MAX_CONNECTION_AGE)?,
        max_stream_duration: listeners::optional_limit(sources, &listeners::MAX_STREAM_DURATION)?,
        quotas: Quotas {
            for_all: quotas::read(sources)?,
            tenants: HashMap::new(),
        },
        metrics_tenants: sources.count(&observability::METRICS_TENANTS)?,
        log: observability::log_settings(sources)?,
        trace_identifiers: sources.switch(&observability::TRACE_IDENTIFIERS)?,
    };
    if settings.ledger.url.is_none() {
        // Redis then has the only copy of each claim.
        settings.ledger_cache_ttl = None;
    }
    store::validate(sources, &settings)?;
    listeners::validate(sources, &settings)?;
    Ok(settings)
}
