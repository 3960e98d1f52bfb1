//! Keeps the data from users other than the directory's owner and group.
//!
//! The mode of the directory normally does that. But the root of a Kubernetes volume belongs to
//! root, and a directory with other files in it may have other users, so the data files are closed
//! instead. They cannot move to a subdirectory, because an earlier release would start empty.

use std::env;
use std::fs::{self, Metadata, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, umask};
use nix::unistd::geteuid;

use super::aof::AOF_DIR;
use super::restore::is_data_file;

const OTHERS: u32 = 0o007;
const OTHERS_WRITE: u32 = 0o002;
const GROUP: u32 = 0o070;
/// Marks a directory that is meant to be shared, such as `/tmp`.
const STICKY: u32 = 0o1000;
/// Marks a directory that is meant for its group, such as a volume with `fsGroup`.
const SET_GROUP: u32 = 0o2000;

/// If `dir` is open to others, closes the files that this process and its server will create. The
/// server writes a rewritten AOF in `dir` itself before it moves it.
pub(crate) fn restrict_umask(dir: &Path) {
    if let Some(found) = fs::metadata(dir).ok().filter(is_open) {
        let group = if is_for_group(&found) {
            Mode::empty()
        } else {
            Mode::S_IRWXG
        };
        let previous = umask(Mode::S_IRWXG | Mode::S_IRWXO);
        umask(previous | group | Mode::S_IRWXO);
    }
}

/// If `dir`, a canonical path, is open to others, closes it or its data files.
pub(super) fn protect(dir: &Path) {
    let Some(found) = fs::metadata(dir).ok().filter(is_open) else {
        return;
    };
    let closed = if is_for_group(&found) {
        OTHERS
    } else {
        GROUP | OTHERS
    };
    let close = |path: &Path, file: &Metadata| {
        fs::set_permissions(path, Permissions::from_mode(file.mode() & !closed))
    };
    let is_empty = fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    if is_ours(&found) && is_empty && found.mode() & STICKY == 0 {
        let _ = close(dir, &found);
    }
    for (path, file) in open_data(dir) {
        // A link may lead to a file that is not ours to change. `is_exposed` reports what is left.
        if fs::canonicalize(&path).is_ok_and(|real| real == path) {
            let _ = close(&path, &file);
        }
    }
}

/// Whether other users can read or replace the data in `dir`.
pub(super) fn is_exposed(dir: &Path) -> bool {
    let Some(found) = fs::metadata(dir).ok().filter(is_open) else {
        return false;
    };
    // Some provisioners create volumes with mode 0777, but only the pod's containers mount them.
    let is_in_pod = env::var_os("KUBERNETES_SERVICE_HOST").is_some();
    let is_replaceable = found.mode() & OTHERS_WRITE != 0 && !is_in_pod;
    is_replaceable || !open_data(dir).is_empty()
}

fn is_open(file: &Metadata) -> bool {
    file.mode() & OTHERS != 0
}

/// Otherwise the group has access only through the default of `mkdir`, and can include every user.
fn is_for_group(dir: &Metadata) -> bool {
    !is_ours(dir) || dir.mode() & SET_GROUP != 0
}

fn is_ours(file: &Metadata) -> bool {
    file.uid() == geteuid().as_raw()
}

/// The AOF directory, and the AOFs and snapshots, that are open to others.
fn open_data(dir: &Path) -> Vec<(PathBuf, Metadata)> {
    let listings = [fs::read_dir(dir), fs::read_dir(dir.join(AOF_DIR))];
    let entries = listings.into_iter().flatten().flatten().flatten();
    entries
        .filter(|entry| entry.file_name() == AOF_DIR || is_data_file(&entry.file_name()))
        .filter_map(|entry| Some((entry.path(), fs::metadata(entry.path()).ok()?)))
        .filter(|(_, file)| is_open(file))
        .collect()
}
