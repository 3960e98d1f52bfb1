//! Reads text files as editors and shells save them.

use std::io;
use std::path::Path;

/// Why bytes are not usable text. It never quotes them, because they may be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct NotText {
    /// The first line with the problem, from 1.
    pub line: usize,
    /// The cause and the fix.
    pub problem: &'static str,
}

/// Reads a file and applies [`decode`].
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&std::fs::read(path)?).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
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
