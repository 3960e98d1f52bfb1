//! Rules for showing text that end users chose.

/// Whether a character must be escaped for display: it controls a terminal, breaks a line, or
/// reorders the text around it (Unicode's Bidi_Control property).
pub fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
