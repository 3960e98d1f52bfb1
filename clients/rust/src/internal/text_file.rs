//! Reads files up to a size limit, and text as editors and shells save it.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// The limit of a file that has no other. It is also the largest body that a server can store.
pub const MAX_FILE: u64 = 64 << 20;

/// Why bytes are not usable text. It never quotes them, because they may be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct NotText {
    /// The first line with the problem, from 1.
    pub line: usize,
    /// The cause and the fix.
    pub problem: &'static str,
}

/// Reads a file of at most [`MAX_FILE`] bytes.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_at_most(&File::open(path)?, MAX_FILE)
}

/// Refuses a larger file without reading it. A pipe has no size, so it is read up to the limit.
pub fn read_at_most(file: &File, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if file.metadata()?.len() <= limit
        && file.take(limit + 1).read_to_end(&mut bytes)? as u64 <= limit
    {
        return Ok(bytes);
    }
    let limit = match limit >> 20 {
        0 => format!("{} KiB", limit >> 10),
        mebibytes => format!("{mebibytes} MiB"),
    };
    let problem = format!("larger than the limit of {limit}; use a smaller input");
    Err(io::Error::new(io::ErrorKind::FileTooLarge, problem))
}

/// Applies [`read`] and [`decode`].
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, which Windows PowerShell writes.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let (found, problem) = match is_malformed {
        true => (
            text.lines().position(|line| line.contains('\u{fffd}')),
            "not UTF-8 text; save the file as UTF-8",
        ),
        // It is invisible, and a PEM parser would silently skip the certificate that follows it.
        false => (
            text.lines().position(|line| line.starts_with('\u{feff}')),
            "stray byte order mark, as from joining files; remove it",
        ),
    };
    match found {
        Some(index) => Err(NotText {
            line: index + 1,
            problem,
        }),
        None => Ok(text.into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_encoding_and_the_byte_order_mark_change() {
        let cases: [(&[u8], &str); 6] = [
            (b"", ""),
            (b" a \r\n\n", " a \r\n\n"),
            (b"\xef\xbb\xbfa\n", "a\n"),
            (b"\xef\xbf\xbd", "\u{fffd}"),
            (b"\xff\xfe\xe9\0\r\0\n\0", "é\r\n"),
            (b"\xfe\xff\0a", "a"),
        ];
        for (saved, text) in cases {
            assert_eq!(decode(saved).as_deref(), Ok(text), "{saved:?}");
        }
    }

    #[test]
    fn errors_name_the_line_and_the_cause() {
        let cases: [(&[u8], &str); 5] = [
            (b"a\ncaf\xe9", "line 2: not UTF-8"),
            (b"\xff\xfea", "line 1: not UTF-8"),
            (b"\xff\xfe\0\xd8", "line 1: not UTF-8"),
            (b"a\r\n\xef\xbb\xbfb", "line 2: stray byte order mark"),
            (
                b"\xef\xbb\xbf\xef\xbb\xbfa",
                "line 1: stray byte order mark",
            ),
        ];
        for (saved, cause) in cases {
            let error = decode(saved).unwrap_err().to_string();
            assert!(error.starts_with(cause), "{saved:?}: {error}");
        }
    }
}
