//! Canonical JSON (RFC 8785), extended with exact numbers.
//!
//! No tree is built, because it would take many times the size of the input. One pass validates the
//! text and sorts the offsets of member names; a second pass streams the canonical form. The
//! offsets take at most about twice the size of the input.

use std::cmp::Ordering;
use std::io::Write;
use std::ops::Range;

const MAX_DEPTH: usize = 127;
/// Enough significant digits to identify any double.
const DOUBLE_DIGITS: usize = 17;
/// A double may not represent larger integers (RFC 7493, section 2.2).
const MAX_SAFE_INTEGER: u64 = (1 << 53) - 1;

/// How to write long numbers: those with more than 17 significant digits, and integer literals
/// beyond ±(2^53 − 1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LongNumbers {
    /// As `<significant digits>E<exponent>`. RFC 8785 never writes `E`, so a long number cannot
    /// equal a rounded one.
    Exact,
    /// As version 0.1.0 did: integer literals are rejected and other numbers are rounded.
    Legacy,
}

/// Validated JSON, ready to be written in canonical form.
pub(crate) struct Canonical<'a> {
    text: &'a str,
    long_numbers: LongNumbers,
    order: MemberOrder,
    len: u64,
}

impl<'a> Canonical<'a> {
    /// Returns the document, or `None` if it has no canonical form, and whether a long number was
    /// read. If none was, the result is the same for either treatment of long numbers.
    pub(crate) fn parse(bytes: &'a [u8], long_numbers: LongNumbers) -> (Option<Self>, bool) {
        let (Ok(text), Ok(_)) = (std::str::from_utf8(bytes), u32::try_from(bytes.len())) else {
            return (None, false);
        };
        let mut len = 0;
        let count = |bytes: &[u8]| len += bytes.len() as u64;
        let mut walker = Walker::new(text, long_numbers, MemberOrder::default(), count);
        let is_valid = walker.value(0).is_some() && walker.peek().is_none();
        let (mut order, has_long_number) = (walker.order, walker.has_long_number);
        order.objects.sort_unstable_by_key(|object| object.start);
        order.is_complete = true;
        let canonical = is_valid.then_some(Self {
            text,
            long_numbers,
            order,
            len,
        });
        (canonical, has_long_number)
    }

    /// The length of the canonical form, in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Passes the canonical form to `output` in pieces.
    pub(crate) fn write(self, output: impl FnMut(&[u8])) {
        let mut walker = Walker::new(self.text, self.long_numbers, self.order, output);
        walker.value(0).expect("the first pass validated the text");
    }
}

/// The objects whose members are out of order.
#[derive(Default)]
struct MemberOrder {
    objects: Vec<UnsortedObject>,
    /// The offsets of their member names, sorted by name within each object.
    names: Vec<u32>,
    /// False during the first pass, which fills this in.
    is_complete: bool,
}

struct UnsortedObject {
    /// The offsets just after the opening and the closing brace.
    start: u32,
    end: u32,
    /// Indexes into [`MemberOrder::names`].
    names: Range<u32>,
}

/// One pass over the text. Methods return `None` if it is invalid.
struct Walker<'a, F> {
    text: &'a str,
    at: usize,
    long_numbers: LongNumbers,
    has_long_number: bool,
    order: MemberOrder,
    /// The offsets of the member names of the objects that are still open.
    open_names: Vec<u32>,
    output: F,
}

impl<'a, F: FnMut(&[u8])> Walker<'a, F> {
    fn new(text: &'a str, long_numbers: LongNumbers, order: MemberOrder, output: F) -> Self {
        Self {
            text,
            at: 0,
            long_numbers,
            has_long_number: false,
            order,
            open_names: Vec::new(),
            output,
        }
    }

    /// Skips whitespace and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.text.as_bytes().get(self.at)? {
                b' ' | b'\t' | b'\n' | b'\r' => self.at += 1,
                byte => return Some(byte),
            }
        }
    }

    /// Copies `token` to the output if it comes next.
    fn token(&mut self, token: &[u8]) -> Option<()> {
        self.peek()?;
        self.text.as_bytes()[self.at..].strip_prefix(token)?;
        self.at += token.len();
        (self.output)(token);
        Some(())
    }

    fn value(&mut self, depth: usize) -> Option<()> {
        match self.peek()? {
            b'[' | b'{' if depth == MAX_DEPTH => None,
            b'[' => {
                self.token(b"[")?;
                self.list(b"]", |walker| walker.value(depth + 1))
            }
            b'{' => self.object(depth + 1),
            b'"' => self.string(),
            b't' => self.token(b"true"),
            b'f' => self.token(b"false"),
            b'n' => self.token(b"null"),
            _ => self.number(),
        }
    }

    /// Reads comma-separated items, and then `close`.
    fn list(&mut self, close: &[u8], mut item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        if self.token(close).is_some() {
            return Some(());
        }
        item(self)?;
        while self.token(b",").is_some() {
            item(self)?;
        }
        self.token(close)
    }

    fn member(&mut self, depth: usize) -> Option<()> {
        self.string()?;
        self.token(b":")?;
        self.value(depth)
    }

    fn object(&mut self, depth: usize) -> Option<()> {
        self.token(b"{")?;
        let start = self.at as u32;
        if !self.order.is_complete {
            return self.index_object(start, depth);
        }
        let objects = &self.order.objects;
        let Ok(found) = objects.binary_search_by_key(&start, |object| object.start) else {
            return self.list(b"}", |walker| walker.member(depth));
        };
        let (names, end) = (objects[found].names.clone(), objects[found].end);
        for index in names.clone() {
            self.at = self.order.names[index as usize] as usize;
            self.member(depth)?;
            (self.output)(if index + 1 < names.end { b"," } else { b"}" });
        }
        self.at = end as usize;
        Some(())
    }

    /// Reads members in source order, rejects duplicate names and records the canonical order.
    fn index_object(&mut self, start: u32, depth: usize) -> Option<()> {
        let first = self.open_names.len();
        self.list(b"}", |walker| {
            walker.peek()?;
            walker.open_names.push(walker.at as u32);
            walker.member(depth)
        })?;
        let text = self.text;
        let compare = |a: &u32, b: &u32| compare_names(text, *a, *b);
        let names = &mut self.open_names[first..];
        if !names.is_sorted_by(|a, b| compare(a, b).is_lt()) {
            names.sort_unstable_by(compare);
            if !names.is_sorted_by(|a, b| compare(a, b).is_lt()) {
                return None;
            }
            let from = self.order.names.len() as u32;
            self.order.names.extend_from_slice(names);
            self.order.objects.push(UnsortedObject {
                start,
                end: self.at as u32,
                names: from..self.order.names.len() as u32,
            });
        }
        self.open_names.truncate(first);
        Some(())
    }

    fn string(&mut self) -> Option<()> {
        self.token(b"\"")?;
        loop {
            let rest = &self.text.as_bytes()[self.at..];
            let is_special = |byte: &u8| matches!(byte, b'"' | b'\\' | ..=0x1f);
            let plain = rest.iter().position(is_special)?;
            (self.output)(&rest[..plain]);
            self.at += plain;
            match rest[plain] {
                b'"' => return self.token(b"\""),
                b'\\' => {
                    let (character, len) = unescape(&self.text[self.at..])?;
                    self.at += len;
                    (self.output)(escape(character, &mut [0; 6]));
                }
                _ => return None,
            }
        }
    }

    fn number(&mut self) -> Option<()> {
        let rest = &self.text[self.at..];
        let is_numeric = |byte: &u8| matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E');
        let literal = &rest[..rest.bytes().take_while(is_numeric).count()];
        self.at += literal.len();
        // Checks the syntax and the range.
        let double: f64 = serde_json::from_str(literal).ok()?;
        let is_integer = !literal.contains(['.', 'e', 'E']);
        if is_integer && double.abs() <= MAX_SAFE_INTEGER as f64 {
            (self.output)(if double == 0.0 { "0" } else { literal }.as_bytes());
            return Some(());
        }
        let (mantissa, exponent) = literal.split_once(['e', 'E']).unwrap_or((literal, "0"));
        let significant = mantissa.trim_matches(['-', '0', '.']);
        let digits = significant.bytes().filter(u8::is_ascii_digit).count();
        if is_integer || digits > DOUBLE_DIGITS {
            self.has_long_number = true;
            match self.long_numbers {
                LongNumbers::Exact => return self.exact_number(mantissa, exponent),
                LongNumbers::Legacy if is_integer => return None,
                LongNumbers::Legacy => {}
            }
        }
        serde_json_canonicalizer::to_writer(&double, &mut Sink(&mut self.output)).ok()
    }

    fn exact_number(&mut self, mantissa: &str, exponent: &str) -> Option<()> {
        let point = mantissa.find('.').unwrap_or(mantissa.len());
        let trimmed = mantissa.trim_end_matches(['0', '.']);
        // The power of ten of the last significant digit. The point takes up one position.
        let scale = point as i64 - trimmed.len() as i64 + i64::from(trimmed.len() > point);
        let exponent = exponent.parse::<i64>().ok()?.checked_add(scale)?;
        if mantissa.starts_with('-') {
            (self.output)(b"-");
        }
        for digits in trimmed.trim_start_matches(['-', '0', '.']).split('.') {
            (self.output)(digits.as_bytes());
        }
        write!(Sink(&mut self.output), "E{exponent}").ok()
    }
}

/// Adapts an output function to [`Write`].
struct Sink<F>(F);

impl<F: FnMut(&[u8])> Write for Sink<F> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Compares the valid strings at two offsets by their UTF-16 code units.
fn compare_names(text: &str, a: u32, b: u32) -> Ordering {
    let units = |quote: u32| {
        let mut rest = &text[quote as usize + 1..];
        std::iter::from_fn(move || {
            let (character, len) = match rest.chars().next()? {
                '"' => return None,
                '\\' => unescape(rest)?,
                character => (character, character.len_utf8()),
            };
            rest = &rest[len..];
            let mut units = [0; 2];
            character.encode_utf16(&mut units);
            Some(units)
        })
    };
    units(a).cmp(units(b))
}

/// Decodes the escape sequence or surrogate pair that starts `text`, and returns its length.
fn unescape(text: &str) -> Option<(char, usize)> {
    let character = match text.as_bytes().get(1)? {
        byte @ (b'"' | b'\\' | b'/') => char::from(*byte),
        b'b' => '\u{8}',
        b'f' => '\u{c}',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        _ => {
            let unit = |at: usize| {
                let mut hex = text.get(at..at + 6)?.strip_prefix("\\u")?.chars();
                hex.try_fold(0, |unit, digit| {
                    Some(unit << 4 | digit.to_digit(16)? as u16)
                })
            };
            let units = [0, 6].into_iter().map_while(unit);
            let character = char::decode_utf16(units).next()?.ok()?;
            return Some((character, 6 * character.len_utf16()));
        }
    };
    Some((character, 2))
}

/// The canonical form of a character in a string (RFC 8785, section 3.2.2.2).
fn escape(character: char, buffer: &mut [u8; 6]) -> &[u8] {
    match character {
        '"' => b"\\\"",
        '\\' => b"\\\\",
        '\u{8}' => b"\\b",
        '\u{c}' => b"\\f",
        '\n' => b"\\n",
        '\r' => b"\\r",
        '\t' => b"\\t",
        ..='\u{1f}' => {
            let hex = |shift: u8| b"0123456789abcdef"[character as usize >> shift & 0xf];
            *buffer = [b'\\', b'u', b'0', b'0', hex(4), hex(0)];
            buffer
        }
        _ => character.encode_utf8(buffer).as_bytes(),
    }
}
