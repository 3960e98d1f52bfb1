//! Files that are read again when they change, whoever writes them and however.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// How often they are looked at. Mounted secrets are swapped by links, of which no notification tells reliably.
const LOOKS_EVERY: Duration = Duration::from_secs(1);

/// What is in files, in their order.
pub type Contents = Vec<Vec<u8>>;

/// A file that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{} cannot be read: {error}", path.display())]
pub struct Unreadable {
    path: PathBuf,
    error: io::Error,
}

/// Files that belong together, such as a certificate and its key.
#[derive(Debug)]
pub struct WatchedFiles {
    paths: Vec<PathBuf>,
    seen: Contents,
    unreadable: Vec<PathBuf>,
}

impl WatchedFiles {
    /// Reads them for the first time. Returns what is in them too.
    ///
    /// # Errors
    ///
    /// When one cannot be read.
    pub fn open(paths: Vec<PathBuf>) -> Result<(Self, Contents), Unreadable> {
        let read = |path: &PathBuf| {
            std::fs::read(path).map_err(|error| Unreadable {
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

    /// One that cannot be read is as it was, which is logged once.
    fn as_read(&mut self, read: Vec<io::Result<Vec<u8>>>) -> Contents {
        let mut unreadable = Vec::new();
        let files = read.into_iter().zip(&self.seen).zip(&self.paths);
        let contents = files.map(|((read, seen), path)| {
            read.unwrap_or_else(|error| {
                if !self.unreadable.contains(path) {
                    tracing::warn!(file = %path.display(), %error, "a file cannot be read again: it counts as it was");
                }
                unreadable.push(path.clone());
                seen.clone()
            })
        });
        let contents = contents.collect();
        self.unreadable = unreadable;
        contents
    }

    /// What is in them once that is something else. One that cannot be read is as it was; and what is being written is waited
    /// for, until two looks find the same.
    pub async fn changed(&mut self) -> Contents {
        let mut last = None;
        loop {
            tokio::time::sleep(LOOKS_EVERY).await;
            let paths = self.paths.clone();
            let read = move || paths.iter().map(std::fs::read).collect::<Vec<_>>();
            let Ok(read) = tokio::task::spawn_blocking(read).await else {
                continue;
            };
            let now = self.as_read(read);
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
    async fn what_is_written_over_moved_into_place_or_missing_for_a_while_is_read_once_it_is_whole()
    {
        let folder = tempfile::tempdir().expect("a folder");
        let path = |name: &str| folder.path().join(name);
        let write = |name: &str, text: &str| std::fs::write(path(name), text).expect("written");
        write("a", "1");
        write("b", "1");
        let (mut files, first) = WatchedFiles::open(vec![path("a"), path("b")]).expect("read");
        assert_eq!(first, [b"1", b"1"]);
        write("a", "2");
        assert_eq!(files.changed().await, [b"2", b"1"]);
        std::fs::remove_file(path("b")).expect("removed");
        let later = async {
            tokio::time::sleep(LOOKS_EVERY * 3).await;
            write("new", "3");
            std::fs::rename(path("new"), path("b")).expect("moved");
        };
        let (changed, ()) = tokio::join!(files.changed(), later);
        assert_eq!(changed, [b"2", b"3"]);
    }
}
