//! The Lua scripts: one atomic transition per file, put together with what they share.

use super::batch::Call;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, ErrorKind, RedisError, Script, ServerErrorKind, Value};
use std::sync::LazyLock;

const NO_SCRIPT: ErrorKind = ErrorKind::Server(ServerErrorKind::NoScript);

/// What a call gets that is sent again because its answer was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repeat {
    /// What the first one got.
    Alike,
    /// Something else, from which nobody can tell what came of the first.
    Otherwise,
}

/// A script, with its text to load it by.
pub(super) struct Lua {
    /// Its place among all scripts.
    pub(super) number: usize,
    text: &'static str,
    script: Script,
    pub(super) repeat: Repeat,
}

impl Lua {
    fn new(which: Which, text: &'static str, repeat: Repeat) -> Self {
        Self {
            number: which as usize,
            text,
            script: Script::new(text),
            repeat,
        }
    }

    /// The command that has calls of the script run, by its SHA.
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

    /// Has a command run. Where Redis does not know the script it is loaded, and called again.
    pub(super) async fn run(
        &self,
        command: &Cmd,
        connection: &mut MultiplexedConnection,
    ) -> Result<Value, RedisError> {
        let answer = command.query_async(connection).await;
        match &answer {
            Err(error) if error.kind() == NO_SCRIPT => {
                self.script.load_async(connection).await?;
                command.query_async(connection).await
            }
            _ => answer,
        }
    }
}

/// A script with what its family shares, as build.rs put it together.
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
    ($($name:ident: $family:ident / $file:literal, $repeat:ident;)*) => {
        #[derive(Clone, Copy)]
        #[expect(non_camel_case_types, clippy::upper_case_acronyms, reason = "named as the statics are")]
        enum Which { $($name),* }

        /// The names of all scripts, each at its number.
        pub(super) const NAMES: &[&str] = &[$($file),*];

        $(pub(super) static $name: LazyLock<Lua> = LazyLock::new(|| {
            Lua::new(Which::$name, text!($family / $file), Repeat::$repeat)
        });)*

        fn all() -> Vec<&'static Lua> {
            vec![$(&$name),*]
        }
    };
}

scripts! {
    CLAIM: claim / "claim", Alike;
    WATCH_CLAIM: claim / "watch_claim", Alike;
    RENEW_CLAIM: claim / "renew_claim", Alike;
    DETACH_CLAIM: claim / "detach_claim", Alike;
    END_CLAIM: claim / "end_claim", Alike;
    LOOK_AT_CLAIM: claim / "look_at_claim", Alike;
    COMPLETE: claim / "complete", Alike;
    ABANDON: claim / "abandon", Alike;
    UNDO_CLAIM: claim / "undo_claim", Alike;
    GET_CLAIM: claim / "get_claim", Alike;
    RESOLVE_CLAIM: claim / "resolve_claim", Otherwise;
    PEEK_CLAIM: claim / "peek_claim", Alike;
    MIRROR_CLAIM: claim / "mirror_claim", Alike;
    EXPORT_CLAIM: claim / "export_claim", Alike;
    ACQUIRE_LOCK: lock / "acquire_lock", Alike;
    KEEP_WAITING: lock / "keep_waiting", Alike;
    RENEW_LOCK: lock / "renew_lock", Alike;
    DETACH_LOCK: lock / "detach_lock", Alike;
    END_LOCK: lock / "end_lock", Alike;
    LOOK_AT_LOCK: lock / "look_at_lock", Alike;
    RELEASE_LOCK: lock / "release_lock", Alike;
    UNDO_LOCK: lock / "undo_lock", Alike;
    GET_LOCK: lock / "get_lock", Alike;
    FORCE_RELEASE_LOCK: lock / "force_release_lock", Otherwise;
}

/// Hashes every script, which the first connection would wait for.
pub(super) fn prepare() {
    all();
}

/// Loads every script, in one write.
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
            .expect("the folder is in the repo")
            .filter_map(Result::ok)
            .filter(|entry| entry.path().extension().is_some_and(|e| e == "lua"))
            .count();
        assert_eq!(files, all().len());
    }
}
