//! Keeps text from users or the server from forging a line in a log.

use std::fmt::Display;

/// Escapes control characters and Unicode's line and paragraph separators.
pub(crate) fn escaped(text: impl Display) -> String {
    let mut escaped = String::new();
    for character in text.to_string().chars() {
        match character.is_control() || matches!(character, '\u{2028}' | '\u{2029}') {
            true => escaped.extend(character.escape_default()),
            false => escaped.push(character),
        }
    }
    escaped
}
