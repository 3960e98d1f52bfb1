//! Makes sure that a backup in the data directory is loaded or refused. With the append-only file
//! (AOF) enabled, the server itself ignores snapshots and starts empty.

use super::aof::{AOF_DIR, MANIFEST, copy_durably};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

const SNAPSHOT: &str = "dump.rdb";
/// The server loads this file if there is no manifest. It may begin with a snapshot.
const SINGLE_AOF: &str = "appendonly.aof";
/// The snapshot that the server writes at its first start, and replaces in the first rewrite.
const FIRST_BASE: &str = "appendonly.aof.1.base.rdb";
/// More than a snapshot without keys, which an interrupted first start can leave.
const EMPTY_SNAPSHOT_BYTES: u64 = 128;
/// An AOF above this size counts as used, without being read.
const UNUSED_AOF_BYTES: u64 = 512 << 10;

/// Whether the server has data of its own in `dir`.
pub(super) fn has_data(dir: &Path) -> bool {
    dir.join(AOF_DIR).join(MANIFEST).exists()
}

/// Whether `dir` has neither data nor a backup.
pub(super) fn is_empty(dir: &Path) -> bool {
    !has_data(dir) && data_files(dir).is_empty()
}

/// Prepares `dir`, in which no server is running, so that the next one loads its backup.
pub(super) fn prepare(dir: &Path) -> io::Result<()> {
    let (snapshot, single_aof) = (dir.join(SNAPSHOT), dir.join(SINGLE_AOF));
    let (mut backups, aof_files) = (data_files(dir), data_files(&dir.join(AOF_DIR)));
    if has_data(dir) {
        for backup in backups {
            if is_unused(&aof_files) && has_claims(&backup) {
                return refuse(&backup, "is hidden by the empty store of an earlier start");
            }
            tracing::warn!(file = %backup.display(), "backup is ignored, because the data directory has its own data; to restore it, use a new directory");
        }
        return Ok(());
    }
    if let Some(orphan) = aof_files.iter().find(|f| size(f) > EMPTY_SNAPSHOT_BYTES) {
        return refuse(orphan, "cannot be loaded without its manifest");
    }
    if size(&single_aof) > 0 {
        tracing::info!(file = %single_aof.display(), "restoring the embedded store from a backup");
    } else if backups.contains(&snapshot) {
        let mut signature = Vec::new();
        File::open(&snapshot)?.take(6).read_to_end(&mut signature)?;
        if !signature.starts_with(b"REDIS") && signature != b"VALKEY" {
            return refuse(&snapshot, "is not a Redis snapshot");
        }
        // Renamed when complete, so that a crash cannot leave half a backup to load.
        let copy = dir.join("temp-restore");
        copy_durably(&snapshot, &copy, dir)?;
        fs::rename(copy, single_aof)?;
        tracing::info!(file = %snapshot.display(), "restoring the embedded store from a backup");
    } else if let Some(backup) = backups.pop() {
        return refuse(&backup, "looks like a backup, but would not be loaded");
    }
    Ok(())
}

fn refuse(file: &Path, problem: &str) -> io::Result<()> {
    Err(io::Error::other(format!(
        "{} {problem}. To restore a backup, put only {SNAPSHOT}, {SINGLE_AOF} or a complete \
         {AOF_DIR} in a new data directory. To start without its claims, move the file away",
        file.display()
    )))
}

/// The snapshots and AOFs in `dir`, except the server's temporary files and our copies.
fn data_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.filter(|entry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        is_data_file(name.as_ref()) && !name.starts_with("temp-") && !name.starts_with("damaged-")
    });
    files.map(|entry| entry.path()).collect()
}

pub(super) fn is_data_file(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    name.contains(".rdb") || name.contains(".aof")
}

/// Whether the AOF has never held a claim.
fn is_unused(aof_files: &[PathBuf]) -> bool {
    aof_files.iter().any(|file| file.ends_with(FIRST_BASE))
        && (aof_files.iter()).all(|file| size(file) <= UNUSED_AOF_BYTES && !has_claims(file))
}

/// Compression in a snapshot leaves the start of a key intact.
fn has_claims(file: &Path) -> bool {
    let prefix = crate::store::keys::CLAIM.as_bytes();
    fs::read(file).is_ok_and(|bytes| bytes.windows(prefix.len()).any(|part| part == prefix))
}

fn size(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |file| file.len())
}
