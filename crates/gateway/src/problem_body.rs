//! `--problem-body`: a JSON template for the gateway's errors.

use claimlock_client::middleware::Problem;
use serde_json::Value;

#[derive(Clone)]
pub(crate) struct ProblemBody(Value);

impl ProblemBody {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let template = serde_json::from_str(text).map(Self);
        let template = template
            .map_err(|error| format!("expected JSON, with placeholders inside strings: {error}"))?;
        let sample = template.render(&Problem::UPSTREAM_FAILED);
        let mut braced = sample
            .split('{')
            .filter_map(|rest| Some(rest.split_once('}')?.0));
        match braced.find(|name| !name.is_empty() && !name.contains('"')) {
            Some(name) => Err(format!(
                "unknown placeholder {{{name}}}; expected {{kind}}, {{status}}, {{title}} or {{detail}}"
            )),
            None => Ok(template),
        }
    }

    pub(super) fn render(&self, problem: &Problem) -> String {
        let mut body = self.0.clone();
        fill(&mut body, problem);
        body.to_string()
    }
}

fn fill(value: &mut Value, problem: &Problem) {
    match value {
        Value::String(text) if text == "{status}" => *value = problem.status.as_u16().into(),
        Value::String(text) => {
            *text = text
                .replace("{kind}", problem.kind)
                .replace("{status}", problem.status.as_str())
                .replace("{title}", problem.title)
                .replace("{detail}", problem.detail);
        }
        Value::Array(items) => items.iter_mut().for_each(|it| fill(it, problem)),
        Value::Object(members) => members.values_mut().for_each(|it| fill(it, problem)),
        _ => {}
    }
}
