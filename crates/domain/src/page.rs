//! Pagination.

use super::failure::InvalidValue;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

/// Asks `ListClaims` or `ListLocks` for only the claim or lock whose age the instance reports in its
/// metrics, which takes no scan. No position is encoded as this.
pub const OLDEST_PAGE_TOKEN: &str = "oldest";

const VERSION: u8 = 1;
/// Several times what a page and a scan step can leave over. A decoded name takes at least 24 bytes.
const MAX_FOUND: usize = 16_384;

/// A page of a listing.
#[derive(Clone, Debug)]
pub struct Page<T> {
    /// The items on this page.
    pub items: Vec<T>,
    /// Token for the next page; empty on the last page.
    pub next_page_token: String,
}

/// A store-specific listing position. Clients see it as an opaque page token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Scan cursor; `None` once the scan is complete.
    pub cursor: Option<u64>,
    /// Names already scanned that did not fit on the previous page.
    pub found: Vec<String>,
}

impl Position {
    /// Where the first page starts.
    pub fn first() -> Self {
        Self {
            cursor: Some(0),
            found: Vec::new(),
        }
    }

    /// Whether no page follows.
    pub fn is_end(&self) -> bool {
        self.cursor.is_none() && self.found.is_empty()
    }

    /// Decodes a page token. An empty token selects the first page.
    pub fn parse(token: &str) -> Result<Self, InvalidValue> {
        if token.is_empty() {
            return Ok(Self::first());
        }
        let read = || {
            let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
            let (&VERSION, bytes) = bytes.split_first()? else {
                return None;
            };
            let ((_, found), _): ((Option<u64>, usize), _) =
                postcard::take_from_bytes(bytes).ok()?;
            if found > MAX_FOUND {
                return None;
            }
            let (position, rest): (Self, _) = postcard::take_from_bytes(bytes).ok()?;
            (rest.is_empty() && !position.is_end()).then_some(position)
        };
        read().ok_or_else(|| {
            InvalidValue::invalid("page_token must come from a previous list response")
        })
    }

    /// Encodes the position as a page token; empty at the end of the listing.
    pub fn token(&self) -> String {
        if self.is_end() {
            return String::new();
        }
        let fields = postcard::to_vec(self).expect("plain fields always serialize");
        let mut bytes = vec![VERSION];
        bytes.extend_from_slice(&fields);
        URL_SAFE_NO_PAD.encode(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_reads_back() {
        for cursor in [None, Some(0), Some(u64::MAX)] {
            let position = Position {
                cursor,
                found: vec!["one".to_owned(), "another".to_owned()],
            };
            assert_eq!(Position::parse(&position.token()), Ok(position));
        }
        assert_eq!(Position::parse(""), Ok(Position::first()));
    }

    #[test]
    fn invalid_page_token_is_rejected() {
        let good = Position::first().token();
        let mut bad = vec!["x".to_owned(), "%%%".to_owned(), "A".repeat(100_000)];
        bad.extend((1..good.len()).map(|length| good[..length].to_owned()));
        bad.extend([2, 3, 4].map(|zeros| "A".repeat(zeros)));
        bad.push(format!("{good}AAAA"));
        bad.push(format!("{good}=="));
        let found = vec![String::new(); MAX_FOUND + 1];
        bad.push(
            Position {
                cursor: None,
                found,
            }
            .token(),
        );
        for bad in bad {
            assert!(Position::parse(&bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_end_has_no_token() {
        let end = Position {
            cursor: None,
            found: Vec::new(),
        };
        assert_eq!(end.token(), "");
    }
}
