//! The registry of Lua scripts. Each file implements one atomic state transition.

use super::batch::Call;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, ErrorKind, RedisError, Script, ServerErrorKind, Value};
use std::sync::LazyLock;

const NO_SCRIPT: ErrorKind = ErrorKind::Server(ServerErrorKind::NoScript);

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
    script: Script,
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

    /// Builds the EVALSHA command for a batch.
    pub(super) fn command<'a>(&self, calls: impl Iterator<Item = &'a Call> + Clone) -> Cmd {
        let keys = calls.clone().flat_map(|call| &call.keys);
        let mut command = redis::cmd("EVALSHA");
        command
            .arg(self.script.get_hash())
            .arg(keys.clone().count());
        keys.for_each(|key| {
            command.arg(key);
        });
        calls.for_each(|call| {
            command.arg(call.arguments.packed());
        });
        command
    }

    /// Runs the command. On NOSCRIPT, loads the script and retries once.
    pub(super) async fn run(
        &self,
        command: &Cmd,
        connection: &mut MultiplexedConnection,
    ) -> Result<Value, RedisError> {
        let response = command.query_async(connection).await;
        match &response {
            Err(error) if error.kind() == NO_SCRIPT => {
                self.script.load_async(connection).await?;
                command.query_async(connection).await
            }
            _ => response,
        }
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
pub(super) async fn load_all(connection: &mut MultiplexedConnection) -> Result<(), RedisError> {
    let mut pipeline = redis::pipe();
    for script in all() {
        pipeline.cmd("SCRIPT").arg("LOAD").arg(script.text).ignore();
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
