//! Reads text files as editors and shells save them.

use std::io;
use std::path::Path;

const UTF8_BOM: &[u8] = "\u{feff}".as_bytes();

/// Reads a file and applies [`decode`].
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    std::fs::read(path).map(|bytes| decode(&bytes))
}

/// Like [`read`], but fails if the result is not UTF-8.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|_| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "not UTF-8 text; save the file as UTF-8",
        )
    })
}

/// Converts UTF-16, which Windows PowerShell writes, to UTF-8, and removes byte order marks.
/// Concatenated files, such as a CA bundle, can have one at the start of any line.
pub fn decode(bytes: &[u8]) -> Vec<u8> {
    let converted = from_utf16(bytes);
    let bytes = converted.as_ref().map_or(bytes, String::as_bytes);
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    lines
        .flat_map(|line| line.strip_prefix(UTF8_BOM).unwrap_or(line))
        .copied()
        .collect()
}

fn from_utf16(bytes: &[u8]) -> Option<String> {
    let (units, decode_unit): (_, fn([u8; 2]) -> u16) = match bytes.as_chunks() {
        ([[0xff, 0xfe], units @ ..], []) => (units, u16::from_le_bytes),
        ([[0xfe, 0xff], units @ ..], []) => (units, u16::from_be_bytes),
        _ => return None,
    };
    let characters = char::decode_utf16(units.iter().copied().map(decode_unit));
    characters.collect::<Result<_, _>>().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_encoding_and_byte_order_marks_change() {
        let cases: [(&[u8], &[u8]); 7] = [
            (b"", b""),
            (b" a \r\n\n", b" a \r\n\n"),
            (b"\xef\xbb\xbfa\n\xef\xbb\xbfb", b"a\nb"),
            (b"\xff\xfe\xe9\0\r\0\n\0", "é\r\n".as_bytes()),
            (b"\xfe\xff\0a", b"a"),
            (b"\xff\xfea", b"\xff\xfea"),
            (b"caf\xe9", b"caf\xe9"),
        ];
        for (saved, text) in cases {
            assert_eq!(decode(saved), text, "{saved:?}");
        }
    }
}
