//! Reads a CSV file as providers and spreadsheets save it.

use csv::{ReaderBuilder, StringRecord};
use encoding_rs::UTF_8;

use super::super::records::ids::clean;

const SEPARATORS: [u8; 4] = *b",;\t|";
/// How many rows are searched for the header.
const MAX_TITLE_ROWS: usize = 200;
/// Appended as a row, because the parser accepts a quote that is never closed.
const END: &str = "\0";

pub(super) struct Export {
    pub(super) header: Row,
    pub(super) rows: Vec<Row>,
}

pub(super) struct Row {
    pub(super) line: u64,
    pub(super) cells: StringRecord,
    /// Whether one cell is large enough to hold the end of this row and the start of another.
    pub(super) may_be_merged: bool,
}

impl Row {
    /// A row can omit its last cells.
    pub(super) fn cell(&self, column: usize) -> &str {
        self.cells.get(column).unwrap_or_default()
    }

    fn has(&self, text: &str) -> bool {
        self.filled().any(|cell| is_same_text(cell, text))
    }

    pub(super) fn filled(&self) -> impl Iterator<Item = &str> {
        self.cells.iter().filter(|cell| !cell.is_empty())
    }
}

impl Export {
    /// The header is the first row that has all of `columns`, under any separator.
    pub(super) fn parse(bytes: &[u8], columns: &[&str]) -> Result<Self, String> {
        let text = format!("{}\n{END}", decode(bytes)?);
        let separators = match text.as_bytes() {
            [b's', b'e', b'p', b'=', separator, b'\n', ..] if separator.is_ascii() => {
                &[*separator][..]
            }
            _ => &SEPARATORS,
        };
        let candidates = separators.iter().flat_map(|&separator| {
            let rows = rows(&text, separator).take(MAX_TITLE_ROWS);
            rows.map(move |row| (separator, row))
        });
        let rank = |(_, row): &(u8, Row)| {
            let lacks = |name: &&&str| !row.has(name);
            let is_title = row.filled().count() < 2;
            (columns.iter().filter(lacks).count(), is_title, row.line)
        };
        let best = candidates.min_by_key(rank);
        let (separator, header) = best
            .filter(|(_, row)| row.cell(0) != END)
            .ok_or("it is empty")?;
        let mut rows = Vec::from_iter(rows(&text, separator));
        if let Some(last) = rows.pop().filter(|last| last.cell(0) != END) {
            return Err(format!("line {}: a quote is never closed", last.line));
        }
        rows.retain(|row| row.line > header.line);
        let export = Self { header, rows };
        for name in columns {
            let column = export.column(name)?;
            let moves_column = |row: &&Row| {
                columns.iter().all(|name| row.has(name)) && !is_same_text(row.cell(column), name)
            };
            if let Some(Row { line, .. }) = export.rows.iter().find(moves_column) {
                return Err(format!(
                    "line {line} is a different header; split the file there"
                ));
            }
        }
        let width = export.header.cells.len();
        let is_shifted = |row: &&Row| row.cells.iter().skip(width).any(|cell| !cell.is_empty());
        match export.rows.iter().find(is_shifted) {
            Some(Row { line, .. }) => Err(format!(
                "line {line} has more cells than the header; quote values that contain {:?}, \
                 with no space before the quote",
                char::from(separator)
            )),
            None => Ok(export),
        }
    }

    pub(super) fn column(&self, name: &str) -> Result<usize, String> {
        let Row { line, cells, .. } = &self.header;
        let mut found = (0..cells.len()).filter(|&n| is_same_text(&cells[n], name));
        match (found.next(), found.next()) {
            (Some(column), None) => Ok(column),
            (Some(_), _) => Err(format!(
                "line {line} has two columns named {name:?}; rename one"
            )),
            (None, _) => Err(format!(
                "no column is named {name:?}; line {line} has {:?}",
                Vec::from_iter(self.header.filled())
            )),
        }
    }
}

/// Ignores case and the kind and amount of white space.
pub(super) fn is_same_text(a: &str, b: &str) -> bool {
    let (a, b) = (a.to_lowercase(), b.to_lowercase());
    a.split_whitespace().eq(b.split_whitespace())
}

/// Whether a spreadsheet has read a long ID as a number.
pub(super) fn is_rounded(id: &str) -> bool {
    id.to_lowercase().contains("e+") && id.replace(',', ".").parse::<f64>().is_ok()
}

/// Unlike other files, joined exports may have a byte order mark on any line, which `clean` removes.
fn decode(bytes: &[u8]) -> Result<String, String> {
    if let [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..] = bytes {
        return Err("it is a workbook or a ZIP archive; save the sheet as CSV".to_owned());
    }
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    if text.contains(END) {
        return Err(
            "it is not text, or is UTF-16 without a byte order mark; save it as CSV in UTF-8"
                .to_owned(),
        );
    }
    match (1..)
        .zip(text.lines())
        .find(|(_, line)| is_malformed && line.contains('\u{fffd}'))
    {
        Some((number, _)) => Err(format!(
            "line {number} is not UTF-8; save the file as \"CSV UTF-8\", or name its encoding to \
             iconv, as in: iconv -f WINDOWS-1252 -t UTF-8"
        )),
        None => Ok(text),
    }
}

/// The rows that are not empty.
fn rows(text: &str, separator: u8) -> impl Iterator<Item = Row> {
    let mut reader = ReaderBuilder::new();
    reader
        .delimiter(separator)
        .has_headers(false)
        .flexible(true);
    let rows = reader
        .from_reader(text.as_bytes())
        .into_records()
        .map(move |record| {
            let record = record.expect("a flexible reader accepts any UTF-8");
            let start = record.position().expect("the reader sets it");
            // The position is that of any blank lines before the record.
            let rest = text.bytes().skip(start.byte() as usize);
            let spans_rows = |cell: &str| {
                cell.contains('\n') && cell.split(char::from(separator)).count() >= record.len()
            };
            Row {
                may_be_merged: record.iter().any(spans_rows),
                line: start.line() + rest.take_while(|&byte| byte == b'\n').count() as u64,
                cells: record.iter().map(clean).collect(),
            }
        });
    rows.filter(|row| row.filled().next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spreadsheet_forms() {
        let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| {
            Vec::from_iter(text.encode_utf16().flat_map(unit))
        };
        for (file, line) in [
            ("id,état\n007,payé".into(), 2),
            (
                "\u{feff}ID;État;sum\r\n007;payé;1,50\r\nTotal\r\n".into(),
                2,
            ),
            ("état|id|x|x\rpayé|'007||||\r".into(), 2),
            ("sep=:\nid:état\n=\"007\":payé".into(), 3),
            ("Charges, May\nid;7\n\n;id;état\n;;\n\n;007;payé".into(), 7),
            (" id , \"état\",note\n 007\u{a0}, payé ,\"a,\nb\"".into(), 2),
            (utf16("\u{feff}id\tétat\r\n007\tpayé", u16::to_be_bytes), 2),
            (utf16("\u{feff}id\tétat\r\n007\tpayé", u16::to_le_bytes), 2),
        ] {
            let file: Vec<u8> = file;
            let export = Export::parse(&file, &["id", "état"]).unwrap();
            let row = &export.rows[0];
            let cells = ["id", "état"].map(|name| row.cell(export.column(name).unwrap()));
            assert_eq!((cells, row.line), (["007", "payé"], line), "{file:?}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (file, cause) in [
            ("\n", "empty"),
            ("PK\x03\x04", "workbook"),
            ("\x1f\x0b\x08\0", "not text"),
            ("i\0d\0", "UTF-16 without"),
            ("Report\nref;status", r#"line 2 has ["ref", "status"]"#),
            ("id,status\nid,status\nstatus,id", "line 3 is a different"),
            ("id,status,Status", "two columns"),
            ("id,status\na,\"paid\nb,paid", "line 2: a quote"),
            ("sum,id,status\n1,200,a,paid", "line 2 has more cells"),
        ] {
            let error = Export::parse(file.as_bytes(), &["id", "status"]).err();
            assert!(error.as_ref().unwrap().contains(cause), "{error:?}");
        }
        let windows_1252 = Export::parse(b"id,status\r007,pay\xe9", &["id", "status"]);
        let error = windows_1252.err().unwrap();
        assert!(error.starts_with("line 2 is not UTF-8"), "{error}");
    }
}
