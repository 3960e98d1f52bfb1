//! The files of `migrations/`, embedded by the build script.
//!
//! A migration whose first line is `-- compatible` must leave the previous release working, with
//! the grants that it already has. Any other migration makes earlier binaries refuse to start.
//! The `-- optional` line of some migrations has no effect, but is part of their checksums.

use siphasher::sip::SipHasher13;
use std::fmt;

/// Every migration, in order of version.
pub(crate) const ALL: &[Migration] = include!(concat!(env!("OUT_DIR"), "/migrations.rs"));
/// The version of a fully migrated schema.
pub(super) const LATEST: i32 = ALL[ALL.len() - 1].version;

/// The file `V<version>__<name>.sql`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Migration {
    pub(super) version: i32,
    pub(super) name: &'static str,
    pub(super) sql: &'static str,
}

/// Records the migrations that a binary must know in order to start.
pub(super) const HISTORY: &str = "schema_history";
/// Records compatible migrations. Separate, because some binaries reject any unknown row in
/// [`HISTORY`].
pub(super) const ADDITIONS: &str = "schema_additions";

impl Migration {
    /// The table that records this migration.
    pub(super) fn table(&self) -> &'static str {
        match self.sql.lines().next() {
            Some("-- compatible") => ADDITIONS,
            _ => HISTORY,
        }
    }

    /// Ledgers store this value, so the algorithm must never change.
    pub(super) fn checksum(&self) -> u64 {
        let (name, sql) = (self.name.as_bytes(), self.sql.as_bytes());
        let input = [name, &[0xff], &self.version.to_ne_bytes(), sql, &[0xff]].concat();
        SipHasher13::new().hash(&input)
    }
}

impl fmt::Display for Migration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "V{}__{}", self.version, self.name)
    }
}
