//! The registry of Lua scripts. Each file implements one atomic state transition.

use super::assembly::{CLAIMS, LOCKS, MEMBER, QUORUM};
use super::commands::{self, query_all};
use super::connector::MultiplexedConnection;
use super::history::sequence::{self, Data};
use super::keys;
use super::replication::BARRIER_SOURCE;
use super::topology::dialer::Dialer;
use super::topology::server::Server;
use futures_util::future::OptionFuture;
use redis::{RedisError, Script};
use std::sync::LazyLock;

/// Whether a call can be retried after its response was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    /// A retry returns the same result.
    Safe,
    /// A retry returns a different result, which hides the outcome of the first attempt.
    Unsafe,
}

/// A script and its source.
pub(super) struct Lua {
    /// Index into `NAMES`.
    pub(super) index: usize,
    text: String,
    pub(super) script: Script,
    pub(super) retry: Retry,
}

impl Lua {
    fn new(id: ScriptId, text: String, retry: Retry) -> Self {
        Self {
            index: id as usize,
            script: Script::new(&text),
            text,
            retry,
        }
    }

    /// Whether the reply waits for replica acknowledgements. The ledger's cache and the index of open
    /// claims do not need them, `watch_claim` only decides when a waiter retries, and the views of a
    /// lock grant nothing.
    pub(super) fn needs_acks(&self) -> bool {
        use ScriptId::*;
        let exempt = [
            PEEK_CLAIM,
            MIRROR_CLAIM,
            EXPORT_CLAIM,
            WATCH_CLAIM,
            INDEX_CLAIM,
            READ_INDEX,
            WATCH_LOCK,
            LIST_WAITERS,
            TRACE_LOCK,
        ];
        exempt.iter().all(|id| *id as usize != self.index)
    }

    /// Whether the script can update the index of open claims.
    pub(super) fn updates_index(&self) -> bool {
        self.index <= ScriptId::INDEX_CLAIM as usize
    }

    /// What the script can write that a client then relies on. Losing the end of a grant is safe.
    pub(super) fn writes(&self) -> Option<Data> {
        use ScriptId::*;
        let is_any = |ids: &[ScriptId]| ids.iter().any(|id| *id as usize == self.index);
        let claims = is_any(&[CLAIM, RENEW_CLAIM, COMPLETE, RESOLVE_CLAIM]).then_some(Data::CLAIMS);
        let locks = [ACQUIRE_LOCK, TRANSFER_LOCK, RENEW_LOCK, BLOCK_LOCK];
        claims.or(is_any(&locks).then_some(Data::LOCKS))
    }

    /// Whether the script can create a grant.
    pub(super) fn grants(&self) -> bool {
        use ScriptId::*;
        let ids = [CLAIM, ACQUIRE_LOCK, TRANSFER_LOCK];
        ids.iter().any(|id| *id as usize == self.index)
    }
}

/// The contents of a file in `lua/`.
macro_rules! source {
    ($($path:expr),*) => {
        include_str!(concat!("../../lua/", $($path,)* ".lua"))
    };
}

macro_rules! scripts {
    ($($name:ident: $family:ident / $file:literal $(+ $fast:ident)?, $retry:ident;)*) => {
        #[derive(Clone, Copy)]
        #[expect(non_camel_case_types, clippy::upper_case_acronyms, reason = "variants are named after the statics")]
        enum ScriptId { $($name),* }

        /// Script names, indexed by `Lua::index`.
        pub(super) const NAMES: &[&str] = &[$($file),*];

        $(pub(super) static $name: LazyLock<Lua> = LazyLock::new(|| {
            let fast = concat!("" $(, source!(stringify!($fast), "/", $file))?);
            Lua::new(ScriptId::$name, $family.assemble(source!($file), fast), Retry::$retry)
        });)*

        fn all() -> Vec<&'static Lua> {
            vec![$(&$name),*]
        }
    };
}

// The order matters to `Lua::updates_index`.
scripts! {
    CLAIM: CLAIMS / "claim" + fast, Safe;
    WATCH_CLAIM: CLAIMS / "watch_claim", Safe;
    RENEW_CLAIM: CLAIMS / "renew_claim", Safe;
    DETACH_CLAIM: CLAIMS / "detach_claim", Safe;
    END_CLAIM: CLAIMS / "end_claim", Safe;
    LOOK_AT_CLAIM: CLAIMS / "look_at_claim", Safe;
    COMPLETE: CLAIMS / "complete" + fast, Safe;
    ABANDON: CLAIMS / "abandon", Safe;
    UNDO_CLAIM: CLAIMS / "undo_claim", Safe;
    GET_CLAIM: CLAIMS / "get_claim", Safe;
    RESOLVE_CLAIM: CLAIMS / "resolve_claim", Unsafe;
    FORCE_END_CLAIM: CLAIMS / "force_end_claim", Safe;
    INSPECT_CLAIM: CLAIMS / "inspect_claim", Safe;
    INDEX_CLAIM: CLAIMS / "index_claim" + fast, Safe;
    READ_INDEX: CLAIMS / "read_index", Safe;
    PEEK_CLAIM: CLAIMS / "peek_claim" + fast, Safe;
    MIRROR_CLAIM: CLAIMS / "mirror_claim" + fast, Safe;
    EXPORT_CLAIM: CLAIMS / "export_claim", Safe;
    ACQUIRE_LOCK: LOCKS / "acquire_lock" + fast, Safe;
    KEEP_WAITING: LOCKS / "keep_waiting", Safe;
    RENEW_LOCK: LOCKS / "renew_lock" + fast, Safe;
    DETACH_LOCK: LOCKS / "detach_lock", Safe;
    END_LOCK: LOCKS / "end_lock", Safe;
    LOOK_AT_LOCK: LOCKS / "look_at_lock", Safe;
    RELEASE_LOCK: LOCKS / "release_lock" + fast, Safe;
    UNDO_LOCK: LOCKS / "undo_lock", Safe;
    TRANSFER_LOCK: LOCKS / "transfer_lock", Safe;
    UNDO_TRANSFER: LOCKS / "undo_transfer", Safe;
    GET_LOCK: LOCKS / "get_lock", Safe;
    WATCH_LOCK: LOCKS / "watch_lock", Safe;
    LIST_WAITERS: LOCKS / "list_waiters", Safe;
    TRACE_LOCK: LOCKS / "trace_lock", Safe;
    FORCE_RELEASE_LOCK: LOCKS / "force_release_lock", Unsafe;
    BLOCK_LOCK: LOCKS / "block_lock", Safe;
    QUORUM_RESERVE: QUORUM / "quorum_reserve" + fast, Safe;
    QUORUM_COMMIT: QUORUM / "quorum_commit" + fast, Safe;
    QUORUM_UNDO: QUORUM / "quorum_undo", Safe;
    QUORUM_TRANSFER: QUORUM / "quorum_transfer", Safe;
    QUORUM_UNDO_TRANSFER: QUORUM / "quorum_undo_transfer", Safe;
    QUORUM_WAIT: QUORUM / "quorum_wait", Safe;
    QUORUM_WAITERS: QUORUM / "quorum_waiters", Safe;
    QUORUM_LEASE: QUORUM / "quorum_lease", Safe;
    QUORUM_RELEASE: QUORUM / "quorum_release" + fast, Safe;
    QUORUM_MEMBER: MEMBER / "quorum_member", Safe;
}

/// Hashes the scripts up front so that it does not delay the first connection.
pub(super) fn prepare() {
    all();
}

/// Loads the scripts for a new connection. They are large, so only one connection to a server
/// sends them all; a call reloads any that Redis has since lost. That connection also probes the
/// server, so that sharding is known before the first call.
pub(super) async fn preload(
    connection: &mut MultiplexedConnection,
    dialer: &Dialer,
    server: &Server,
) -> Result<(), RedisError> {
    let load_all = async {
        // Do not send all scripts on every attempt to reconnect.
        if server.capabilities().is_too_old {
            require_version(connection, dialer, server).await?;
        }
        let mut pipeline = redis::pipe();
        for script in all() {
            pipeline.cmd("SCRIPT").arg("LOAD").arg(&script.text);
        }
        // The health check probes a cluster node, because it knows the node's slots.
        let probe = (!dialer.is_cluster).then(|| dialer.probe(server, connection.clone(), None));
        let (_, replies) =
            tokio::join!(OptionFuture::from(probe), query_all(connection, &pipeline));
        let Some(error) = replies?.into_iter().find_map(Result::err) else {
            return Ok(());
        };
        require_version(connection, dialer, server).await?;
        Err(error)
    };
    server.scripts_loaded.get_or_try_init(|| load_all).await?;
    let mut pipeline = redis::pipe();
    for source in [BARRIER_SOURCE, sequence::SOURCE] {
        pipeline.cmd("SCRIPT").arg("LOAD").arg(source);
    }
    pipeline.exec_async(connection).await
}

async fn require_version(
    connection: &MultiplexedConnection,
    dialer: &Dialer,
    server: &Server,
) -> Result<(), RedisError> {
    // The probe's result is unknown after a redirect, which must not keep this set.
    server.capabilities().is_too_old = false;
    let cluster_key = dialer.is_cluster.then_some(keys::PROBE);
    dialer.probe(server, connection.clone(), cluster_key).await;
    let found = server.capabilities();
    match &found.problem {
        Some(problem) if found.is_too_old => Err(commands::error(problem)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_lua_file_is_registered() {
        let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/lua"))
            .expect("lua/ exists")
            .filter_map(Result::ok)
            .filter(|entry| entry.path().extension().is_some_and(|e| e == "lua"))
            .count();
        assert_eq!(files, all().len());
    }
}
