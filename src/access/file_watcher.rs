//! Watches files for changes by polling their contents.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use claimlock_common::text_file;

/// Mounted secrets are replaced by swapping symlinks, which file notifications do not report
/// reliably.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The bytes of each watched file, in the order of the paths.
pub(crate) type Contents = Vec<Vec<u8>>;

/// An error reading a file.
#[derive(Debug, thiserror::Error)]
#[error("{} cannot be read: {error}", path.display())]
pub struct ReadError {
    path: PathBuf,
    error: io::Error,
}

/// Files that are reloaded together, such as a certificate and its key.
#[derive(Debug)]
pub(crate) struct WatchedFiles {
    paths: Vec<PathBuf>,
    seen: Contents,
    unreadable: Vec<PathBuf>,
}

impl WatchedFiles {
    /// Reads the files and returns the watcher with their initial contents.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read.
    pub(crate) fn open(paths: Vec<PathBuf>) -> Result<(Self, Contents), ReadError> {
        let read = |path: &PathBuf| {
            text_file::read(path).map_err(|error| ReadError {
                path: path.clone(),
                error,
            })
        };
        let seen = paths.iter().map(read).collect::<Result<Contents, _>>()?;
        let contents = seen.clone();
        let files = Self {
            paths,
            seen,
            unreadable: Vec::new(),
        };
        Ok((files, contents))
    }

    /// Substitutes the previous contents for each unreadable file, and logs the error once.
    fn merge_with_previous(&mut self, read: Vec<io::Result<Vec<u8>>>) -> Contents {
        let mut unreadable = Vec::new();
        let files = read.into_iter().zip(&self.seen).zip(&self.paths);
        let contents = files.map(|((read, seen), path)| {
            read.unwrap_or_else(|error| {
                if !self.unreadable.contains(path) {
                    tracing::warn!(file = %path.display(), %error, "file reload failed; keeping the previous contents");
                }
                unreadable.push(path.clone());
                seen.clone()
            })
        });
        let contents = contents.collect();
        self.unreadable = unreadable;
        contents
    }

    /// Waits for a change and returns the new contents. Two consecutive polls must agree, to avoid
    /// partial writes. An unreadable file is treated as unchanged.
    pub(crate) async fn changed(&mut self) -> Contents {
        let mut last = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let paths = self.paths.clone();
            let read = move || paths.iter().map(text_file::read).collect::<Vec<_>>();
            let Ok(read) = tokio::task::spawn_blocking(read).await else {
                continue;
            };
            let now = self.merge_with_previous(read);
            if now == self.seen {
                last = None;
            } else if last.as_ref() == Some(&now) {
                self.seen.clone_from(&now);
                return now;
            } else {
                last = Some(now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changed_file_is_read_when_complete() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = |name: &str| dir.path().join(name);
        let write = |name: &str, text: &str| std::fs::write(path(name), text).expect("written");
        write("a", "1");
        write("b", "1");
        let (mut files, first) = WatchedFiles::open(vec![path("a"), path("b")]).expect("read");
        assert_eq!(first, [b"1", b"1"]);
        write("a", "2");
        assert_eq!(files.changed().await, [b"2", b"1"]);
        std::fs::remove_file(path("b")).expect("removed");
        let later = async {
            tokio::time::sleep(POLL_INTERVAL * 3).await;
            write("new", "3");
            std::fs::rename(path("new"), path("b")).expect("moved");
        };
        let (changed, ()) = tokio::join!(files.changed(), later);
        assert_eq!(changed, [b"2", b"3"]);
    }
}
