//! Reads every file of settings, keys and secrets, whichever editor or shell saved it.

use std::io;
use std::path::Path;

pub(crate) use claimlock_client::internal::text_file::{decode, read, read_to_string};

/// The passwords that a file can stand for, in the order to try them. See [`password_forms`].
pub(crate) fn passwords(path: impl AsRef<Path>) -> io::Result<Vec<String>> {
    let bytes = std::fs::read(path)?;
    let line = bytes.strip_suffix(b"\n").unwrap_or(&bytes);
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    Ok(forms(line, &bytes))
}

/// The password as written and, if different, without a byte order mark and trailing line breaks.
///
/// Either can be right, because the server may have been set up from the same text, as in
/// `--requirepass "$(cat file)"`. Spaces are always part of a password.
pub(crate) fn password_forms(password: &str) -> Vec<String> {
    forms(password.as_bytes(), password.as_bytes())
}

fn forms(literal: &[u8], saved: &[u8]) -> Vec<String> {
    let decoded = decode(saved);
    let decoded = String::from_utf8_lossy(&decoded);
    let mut forms = vec![
        String::from_utf8_lossy(literal).into_owned(),
        decoded.trim_end_matches(['\r', '\n']).to_owned(),
    ];
    forms.dedup();
    forms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_tried_as_written_and_then_cleaned() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        for (saved, expected) in [
            ("pw", &["pw"][..]),
            (" pw \r\n", &[" pw "]),
            ("pw\n\n", &["pw\n", "pw"]),
            ("\u{feff}pw\r\n", &["\u{feff}pw", "pw"]),
        ] {
            std::fs::write(&file, saved).expect("it is writable");
            assert_eq!(passwords(&file).expect("it is readable"), expected);
        }
        assert_eq!(password_forms("pw\r"), ["pw\r", "pw"]);
    }
}
