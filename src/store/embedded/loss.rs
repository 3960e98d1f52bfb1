//! Detects that the data directory's data is gone, or was replaced by a backup.
//!
//! The directory and its append-only files each have a copy of a counter, the *generation*, which
//! advances at each start and stop of the server. A backup of those files has an older one or none.

use super::aof::AOF_DIR;
use super::data_dir::{read_number, write_durably};
use super::restore::{has_data, is_empty};
use super::server::{LAST_PROGRAM_FILE, LOG};
use std::path::Path;
use std::{fs, io};
use uuid::Uuid;

const GENERATION_FILE: &str = "generation";
/// Identifies the latest loss. It is never removed, so that no crash can keep the loss from being
/// recorded; the store's tombstone keeps it from being recorded twice.
const LOSS_FILE: &str = "data-loss";

/// The latest loss of a data directory.
#[derive(Debug)]
pub(crate) struct Loss {
    pub(crate) evidence: Vec<u8>,
    /// Whether this start detected it.
    pub(crate) is_new: bool,
}

/// Whether a server that started in `dir` would have other data than the last one left there.
pub(super) fn has_occurred(dir: &Path) -> bool {
    let exists = |name| dir.join(name).exists();
    let has_loaded = exists(LAST_PROGRAM_FILE) || exists(GENERATION_FILE);
    match has_data(dir) {
        // An interrupted first start leaves only the log.
        true => is_outdated(dir) || !(has_loaded || exists(LOG)),
        false => has_loaded || !is_empty(dir),
    }
}

/// Call it before the server starts, which destroys the signs of the loss.
pub(super) fn save(dir: &Path) -> io::Result<()> {
    write_durably(&dir.join(LOSS_FILE), &Uuid::new_v4().to_string())
}

pub(super) fn latest(dir: &Path, is_new: bool) -> io::Result<Option<Loss>> {
    match fs::read(dir.join(LOSS_FILE)) {
        Ok(evidence) => Ok(Some(Loss { evidence, is_new })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn is_outdated(dir: &Path) -> bool {
    read_number(&dir.join(AOF_DIR).join(GENERATION_FILE)) < read_number(&dir.join(GENERATION_FILE))
}

/// Makes earlier copies of the data recognizable. Unless the server `has_just_loaded` the files,
/// they may have been replaced while it ran, which the next start must still detect.
pub(super) fn advance_generation(dir: &Path, has_just_loaded: bool) {
    if is_outdated(dir) && !has_just_loaded {
        return;
    }
    // In this order, a crash in between does not look like a restore.
    let files = [dir.join(AOF_DIR), dir.to_owned()].map(|dir| dir.join(GENERATION_FILE));
    let last = files.iter().filter_map(|file| read_number(file)).max();
    let next = last.unwrap_or(0).saturating_add(1).to_string();
    if let Err(error) = files.iter().try_for_each(|file| write_durably(file, &next)) {
        tracing::warn!(%error, "cannot write the embedded store's generation");
    }
}
