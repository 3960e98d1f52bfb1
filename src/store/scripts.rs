//! The registry of Lua scripts. Each file implements one atomic state transition.

use super::replication::BARRIER_SOURCE;
use redis::aio::MultiplexedConnection;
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
    text: &'static str,
    pub(super) script: Script,
    pub(super) retry: Retry,
}

impl Lua {
    fn new(id: ScriptId, text: &'static str, retry: Retry) -> Self {
        Self {
            index: id as usize,
            text,
            script: Script::new(text),
            retry,
        }
    }

    /// Whether the reply waits for replica acknowledgements. The ledger's cache does not need them,
    /// and `watch_claim` only decides when a waiter retries.
    pub(super) fn needs_acks(&self) -> bool {
        use ScriptId::{EXPORT_CLAIM, MIRROR_CLAIM, PEEK_CLAIM, WATCH_CLAIM};
        let exempt = [PEEK_CLAIM, MIRROR_CLAIM, EXPORT_CLAIM, WATCH_CLAIM];
        exempt.iter().all(|id| *id as usize != self.index)
    }

    /// Whether the script can create a grant.
    pub(super) fn grants(&self) -> bool {
        [ScriptId::CLAIM as usize, ScriptId::ACQUIRE_LOCK as usize].contains(&self.index)
    }
}

/// Includes a script as preprocessed by build.rs.
macro_rules! text {
    ($family:ident / $file:literal) => {
        include_str!(concat!(
            env!("OUT_DIR"),
            "/lua/",
            stringify!($family),
            "/",
            $file,
            ".lua"
        ))
    };
}

macro_rules! scripts {
    ($($name:ident: $family:ident / $file:literal, $retry:ident;)*) => {
        #[derive(Clone, Copy)]
        #[expect(non_camel_case_types, clippy::upper_case_acronyms, reason = "variants are named after the statics")]
        enum ScriptId { $($name),* }

        /// Script names, indexed by `Lua::index`.
        pub(super) const NAMES: &[&str] = &[$($file),*];

        $(pub(super) static $name: LazyLock<Lua> = LazyLock::new(|| {
            Lua::new(ScriptId::$name, text!($family / $file), Retry::$retry)
        });)*

        fn all() -> Vec<&'static Lua> {
            vec![$(&$name),*]
        }
    };
}

scripts! {
    CLAIM: claim / "claim", Safe;
    WATCH_CLAIM: claim / "watch_claim", Safe;
    RENEW_CLAIM: claim / "renew_claim", Safe;
    DETACH_CLAIM: claim / "detach_claim", Safe;
    END_CLAIM: claim / "end_claim", Safe;
    LOOK_AT_CLAIM: claim / "look_at_claim", Safe;
    COMPLETE: claim / "complete", Safe;
    ABANDON: claim / "abandon", Safe;
    UNDO_CLAIM: claim / "undo_claim", Safe;
    GET_CLAIM: claim / "get_claim", Safe;
    RESOLVE_CLAIM: claim / "resolve_claim", Unsafe;
    PEEK_CLAIM: claim / "peek_claim", Safe;
    MIRROR_CLAIM: claim / "mirror_claim", Safe;
    EXPORT_CLAIM: claim / "export_claim", Safe;
    ACQUIRE_LOCK: lock / "acquire_lock", Safe;
    KEEP_WAITING: lock / "keep_waiting", Safe;
    RENEW_LOCK: lock / "renew_lock", Safe;
    DETACH_LOCK: lock / "detach_lock", Safe;
    END_LOCK: lock / "end_lock", Safe;
    LOOK_AT_LOCK: lock / "look_at_lock", Safe;
    RELEASE_LOCK: lock / "release_lock", Safe;
    UNDO_LOCK: lock / "undo_lock", Safe;
    GET_LOCK: lock / "get_lock", Safe;
    FORCE_RELEASE_LOCK: lock / "force_release_lock", Unsafe;
}

/// Hashes the scripts up front so that it does not delay the first connection.
pub(super) fn prepare() {
    all();
}

/// Loads all scripts in one pipeline.
pub(super) async fn load_all(
    connection: &mut MultiplexedConnection,
    with_barrier: bool,
) -> Result<(), RedisError> {
    let mut pipeline = redis::pipe();
    let texts = all().into_iter().map(|script| script.text);
    for text in texts.chain(with_barrier.then_some(BARRIER_SOURCE)) {
        pipeline.cmd("SCRIPT").arg("LOAD").arg(text).ignore();
    }
    pipeline.query_async(connection).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_in_the_folder_is_a_script_here() {
        let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/lua"))
            .expect("lua/ exists")
            .filter_map(Result::ok)
            .filter(|entry| entry.path().extension().is_some_and(|e| e == "lua"))
            .count();
        assert_eq!(files, all().len());
    }
}
