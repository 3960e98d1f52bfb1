//! JSON and human-readable output.

use std::io::{self, Write as _};

use clap::{Args, ValueEnum};
use serde_json::Value;

use crate::Error;
use crate::signals::write_unless_stopped;
use claimlock_common::log_queue::Stderr;
use claimlock_domain::text::needs_escape;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Single-line JSON; API messages use the proto3 JSON mapping
    Json,
    /// Human-readable text
    Table,
}

/// The `--output` flag, defaulting to JSON.
#[derive(Args)]
pub(crate) struct JsonOutput {
    /// Output format
    #[arg(
        short = 'o',
        long = "output",
        value_name = "FORMAT",
        default_value = "json"
    )]
    pub(crate) format: Format,
}

/// The `--output` flag, defaulting to a table.
#[derive(Args)]
pub struct TableOutput {
    /// Output format
    #[arg(
        short = 'o',
        long = "output",
        value_name = "FORMAT",
        default_value = "table"
    )]
    pub format: Format,
}

/// Prints a response message whose only field is its outcome.
pub(crate) fn response(format: Format, response: &Value) -> Result<(), Error> {
    match format {
        Format::Json => line(&response.to_string()),
        Format::Table => {
            let outcomes = response.as_object().into_iter().flatten();
            let lines: Vec<_> = outcomes
                .flat_map(|(outcome, fields)| {
                    let mut lines = vec![words(outcome)];
                    let fields = flatten(fields, "");
                    let widest = fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
                    let fields = fields.iter();
                    lines.extend(fields.map(|(name, value)| format!("  {name:<widest$}  {value}")));
                    lines
                })
                .collect();
            line(&lines.join("\n"))
        }
    }
}

/// Writes a line to standard output. A closed pipe, as with `head`, is not an error.
pub fn line(text: &str) -> Result<(), Error> {
    write(format!("{text}\n").as_bytes())
}

pub fn write(bytes: &[u8]) -> Result<(), Error> {
    write_if_open(bytes).map(|_| ())
}

/// Writes to standard output and returns whether the pipe is still open.
pub(crate) fn write_if_open(bytes: &[u8]) -> Result<bool, Error> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        written => written.map(|()| true).map_err(Error::Output),
    }
}

/// Prints a diagnostic on standard error.
pub fn note(text: impl std::fmt::Display) {
    let line = format!("claimlock: {text}\n");
    // A failed write to standard error cannot be reported.
    write_unless_stopped(move || drop(Stderr::Essential.write_all(line.as_bytes())));
}

/// Flattens nested JSON into (path, value) pairs.
pub(crate) fn flatten(value: &Value, path: &str) -> Vec<(String, String)> {
    let below = |name: &str| match path {
        "" => words(name),
        _ => format!("{path} {}", words(name)),
    };
    match value {
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(name, value)| flatten(value, &below(name)))
            .collect(),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .flat_map(|(index, item)| flatten(item, &below(&(index + 1).to_string())))
            .collect(),
        value => vec![(path.to_owned(), text(value))],
    }
}

/// Formats a JSON value for display.
pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => printable(text),
        value => printable(&value.to_string()),
    }
}

/// Escapes control and bidirectional characters in untrusted text before it reaches the terminal.
pub fn printable(text: &str) -> String {
    text.chars()
        .flat_map(|c| match c {
            c if needs_escape(c) => c.escape_default().collect::<Vec<_>>(),
            c => vec![c],
        })
        .collect()
}

/// Converts `fencingToken` to `fencing token`.
pub(crate) fn words(name: &str) -> String {
    name.chars()
        .flat_map(|c| match c {
            c if c.is_ascii_uppercase() => vec![' ', c.to_ascii_lowercase()],
            c => vec![c],
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn nested_values_are_named_by_path() {
        let value = json!({"holders": [{"fencingToken": "7", "holder": "a"}], "retryAfter": "1s"});
        let expected = [
            ("holders 1 fencing token", "7"),
            ("holders 1 holder", "a"),
            ("retry after", "1s"),
        ];
        let flat = flatten(&value, "");
        let flat: Vec<_> = flat.iter().map(|(n, v)| (n.as_str(), v.as_str())).collect();
        assert_eq!(flat, expected);
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(text(&json!("a\u{1b}[31m\nb")), "a\\u{1b}[31m\\nb");
        assert_eq!(
            printable("a\u{202e}b\u{2066}\u{61c}ü"),
            "a\\u{202e}b\\u{2066}\\u{61c}ü"
        );
    }
}
