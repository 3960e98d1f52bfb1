//! Builds a call's result from a row. A general template engine would not know whether a
//! placeholder is inside a JSON string, so a cell could add fields to the result.

use serde_json::Value;
use serde_json::value::RawValue;

use super::export::{Export, Row, is_rounded};

/// JSON in which `{{NAME}}` stands for a cell.
pub(super) struct Template<'a> {
    placeholders: Vec<Placeholder<'a>>,
    end: &'a str,
}

struct Placeholder<'a> {
    /// The text since the previous placeholder.
    before: &'a str,
    name: &'a str,
    column: usize,
    is_in_string: bool,
}

impl<'a> Template<'a> {
    pub(super) fn parse(mut text: &'a str, export: &Export) -> Result<Self, String> {
        let (mut placeholders, mut is_in_string) = (Vec::new(), false);
        while let Some((before, rest)) = text.split_once("{{") {
            let name;
            (name, text) = rest.split_once("}}").ok_or("a {{ is never closed")?;
            let unescaped = before.replace(r"\\", "").replace(r#"\""#, "");
            is_in_string ^= unescaped.matches('"').count() % 2 == 1;
            placeholders.push(Placeholder {
                before,
                name,
                column: export.column(name)?,
                is_in_string,
            });
        }
        let template = Self {
            placeholders,
            end: text,
        };
        let sample = template.render(|_| "1")?;
        let is_misspelled = |name: &&str| sample.get().contains(&format!("{{{name}}}"));
        match export.header.filled().find(is_misspelled) {
            Some(name) => Err(format!("write the column as {{{{{name}}}}}")),
            None if sample.get() == "null" => Err("a call's result cannot be null".to_owned()),
            None => Ok(template),
        }
    }

    pub(super) fn is_constant(&self) -> bool {
        self.placeholders.is_empty()
    }

    pub(super) fn fill(&self, row: &Row) -> Result<Box<RawValue>, String> {
        self.render(|column| row.cell(column))
            .map_err(|why| format!("line {}: {why}", row.line))
    }

    fn render<'c>(&self, cell: impl Fn(usize) -> &'c str) -> Result<Box<RawValue>, String> {
        let mut json = String::new();
        for placeholder in &self.placeholders {
            let (name, cell) = (placeholder.name, cell(placeholder.column));
            json += placeholder.before;
            if cell.is_empty() {
                return Err(format!("{name:?} is empty"));
            } else if is_rounded(cell) {
                return Err(format!("a spreadsheet has rounded {name:?} to {cell}"));
            } else if placeholder.is_in_string {
                let quoted = Value::from(cell).to_string();
                json += &quoted[1..quoted.len() - 1];
            } else if let Ok(Value::Number(_) | Value::Bool(_)) = cell.to_lowercase().parse() {
                json += &cell.to_lowercase();
            } else {
                return Err(format!(
                    "{name:?} is {cell:?}, but outside quotes it must be a JSON number or boolean"
                ));
            }
        }
        RawValue::from_string(json + self.end).map_err(|error| format!("it is not JSON: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_never_changes_the_structure() {
        for (template, cell, expected) in [
            (r#"{"a":{{ X }}}"#, "12.00", r#"{"a":12.00}"#),
            (
                "{{x}}",
                "12345678901234567890123",
                "12345678901234567890123",
            ),
            (r#"["\"{{x}}\\",{{x}}]"#, "TRUE", r#"["\"TRUE\\",true]"#),
            (r#"["{{x}}"]"#, r#"a","{{x}}"#, r#"["a\",\"{{x}}"]"#),
            ("[{{x}}]", "12,00", "must be a JSON number"),
            (r#""{{x}}""#, "", r#"line 2: "x" is empty"#),
            (r#""{{x}}""#, "8,8E+15", "has rounded"),
            (r#""{{y}}""#, "a", "no column is named"),
            (r#""{x}""#, "a", "write the column as {{x}}"),
            (r#""{{x""#, "a", "never closed"),
            ("{a: {{x}}}", "1", "not JSON"),
            ("null", "a", "cannot be null"),
        ] {
            let export = Export::parse(format!("id;x\n1;{cell}").as_bytes(), &["id"]).unwrap();
            let result = Template::parse(template, &export).and_then(|t| t.fill(&export.rows[0]));
            let result = result.map_or_else(|why| why, |json| json.to_string());
            assert!(result.contains(expected), "{template}: {result}");
        }
    }
}
