//! Passes an earlier run's checkpoint to the command that takes over.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// A temporary file that only its owner can read. Deleted on drop.
pub(super) struct CheckpointFile(PathBuf);

impl CheckpointFile {
    /// Returns `None` for an empty checkpoint.
    pub(super) fn create(checkpoint: &[u8]) -> io::Result<Option<Self>> {
        if checkpoint.is_empty() {
            return Ok(None);
        }
        let name = format!("claimlock-checkpoint-{}", uuid::Uuid::new_v4());
        let path = std::env::temp_dir().join(name);
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        let written = Self(path);
        file.write_all(checkpoint)?;
        Ok(Some(written))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for CheckpointFile {
    fn drop(&mut self) {
        // The command may have removed it.
        let _ = fs::remove_file(&self.0);
    }
}
