//! Repairs and identifies the append-only files (AOF) of a server that is not running.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

pub(super) const AOF_DIR: &str = "appendonlydir";
pub(super) const MANIFEST: &str = "appendonly.aof.manifest";
/// File types in the manifest.
const BASE: &str = "b";
const INCREMENTAL: &str = "i";

/// Removes the zeros that a power cut leaves when a file's new size reached the disk but its new
/// data did not. The server refuses to load them, but does discard a truncated last command.
pub(super) fn remove_trailing_zeros(dir: &Path) -> io::Result<()> {
    let Some(path) = last_file(dir, INCREMENTAL) else {
        return Ok(());
    };
    let Ok(file) = File::options().read(true).write(true).open(&path) else {
        // The server reports this better.
        return Ok(());
    };
    let size = file.metadata()?.len();
    // Every command ends with a line break, so a final zero is never valid.
    let data_end = end_of_last(&file, size, |byte| byte != 0)?;
    if data_end == size {
        return Ok(());
    }
    // The server rejects a partial line, such as a lone `*`.
    let kept = end_of_last(&file, data_end, |byte| byte == b'\n')?;

    #[expect(
        clippy::disallowed_methods,
        reason = "the time only names the backup file"
    )]
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let copy = dir.join(format!("damaged-{}.aof", now.as_millis()));
    if let Err(error) = copy_durably(&path, &copy, dir) {
        let _ = fs::remove_file(&copy);
        let problem = format!("cannot copy the damaged append-only file to repair it: {error}");
        return Err(io::Error::new(error.kind(), problem));
    }
    file.set_len(kept)?;
    file.sync_all()?;
    tracing::warn!(
        file = %path.display(),
        removed_bytes = size - kept,
        copy = %copy.display(),
        "removed zeros from the end of the append-only file; the last writes before the crash \
         are lost"
    );
    Ok(())
}

pub(super) fn copy_durably(from: &Path, to: &Path, dir: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    File::open(to)?.sync_all()?;
    File::open(dir)?.sync_all()
}

/// The offset after the last byte before `end` that matches, or 0.
fn end_of_last(file: &File, mut end: u64, matches: impl Fn(u8) -> bool) -> io::Result<u64> {
    let mut buffer = [0; 8192];
    while end > 0 {
        let start = end.saturating_sub(buffer.len() as u64);
        let block = &mut buffer[..(end - start) as usize];
        file.read_exact_at(block, start)?;
        if let Some(index) = block.iter().rposition(|byte| matches(*byte)) {
            return Ok(start + index as u64 + 1);
        }
        end = start;
    }
    Ok(0)
}

/// The server that wrote the data, such as `Redis 8.2.1`, if `log` shows that its format was
/// rejected.
pub(super) fn incompatible_writer(dir: &Path, log: &str) -> Option<String> {
    let mut header = [0; 64];
    let base = File::open(last_file(dir, BASE)?).ok()?;
    base.read_at(&mut header, 0).ok()?;
    // A server that does not know Valkey 9's signature parses the snapshot as commands.
    let is_unknown_signature = header.starts_with(b"VALKEY")
        && (log.lines()).any(|line| line.contains("Bad file format") && line.contains(".base."));
    if !is_unknown_signature && !log.contains("Can't handle RDB format version") {
        return None;
    }
    // The first field of a snapshot is the version, as a length-prefixed string.
    let version = |field: &[u8]| {
        let start = header.windows(field.len()).position(|name| name == field)?;
        let (length, rest) = header[start + field.len()..].split_first()?;
        std::str::from_utf8(rest.get(..usize::from(*length))?).ok()
    };
    let valkey = version(b"valkey-ver").map(|version| format!("Valkey {version}"));
    valkey.or_else(|| version(b"redis-ver").map(|version| format!("Redis {version}")))
}

/// The last file of a type. Manifest lines have the form `file NAME seq 1 type i`.
fn last_file(dir: &Path, file_type: &str) -> Option<PathBuf> {
    let dir = dir.join(AOF_DIR);
    let manifest = fs::read_to_string(dir.join(MANIFEST)).ok()?;
    manifest.lines().rev().find_map(|line| {
        let words: Vec<_> = line.split_whitespace().collect();
        let value = |key| Some(*words.chunks(2).find(|pair| pair[0] == key)?.get(1)?);
        (value("type")? == file_type).then_some(dir.join(value("file")?))
    })
}
