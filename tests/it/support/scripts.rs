//! The Lua scripts, called without the service, and held to what their headers document.

use super::{Backend, Stores};
use redis::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[path = "../../../src/store/assembly.rs"]
#[expect(dead_code, reason = "`batched` is tested through its public name")]
mod assembly;

/// A script as the server loads it.
pub fn assemble(family: &str, name: &str) -> String {
    let fast = format!("fast/{name}.lua");
    let has_fast_path = lua_path(&fast).exists();
    let fast = has_fast_path.then(|| read_lua(&fast));
    let general = read_lua(&format!("{name}.lua"));
    assemble_from(family, &general, &fast.unwrap_or_default())
}

/// Joins a general path and a fast path with the shared files of `family`.
pub fn assemble_from(family: &str, general: &str, fast: &str) -> String {
    match family {
        "lock" => assembly::LOCKS.assemble(general, fast),
        "quorum" => assembly::QUORUM.assemble(general, fast),
        "plain" => assembly::PLAIN.assemble(general, fast),
        _ => assembly::CLAIMS.assemble(general, fast),
    }
}

/// Packs the arguments of one call of a batch. `#5` is the integer 5.
pub fn pack(common: Common, arguments: &[String]) -> Vec<u8> {
    let memory = i64::try_from(common.memory.as_millis()).expect("a test's memory is short");
    let mut packed = Vec::new();
    for number in [common.not_after, common.highest_seen, memory] {
        rmp::encode::write_sint(&mut packed, number).expect("writing to a Vec cannot fail");
    }
    for argument in arguments {
        match argument.strip_prefix('#').and_then(|n| n.parse().ok()) {
            Some(number) => rmp::encode::write_sint(&mut packed, number).map(drop),
            None => rmp::encode::write_str(&mut packed, argument),
        }
        .expect("writing to a Vec cannot fail");
    }
    packed
}

fn lua_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("lua").join(file)
}

pub fn read_lua(file: &str) -> String {
    let path = lua_path(file);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// What a script returned after `now`: numbers as text, arrays as `[a, b]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    pub now: i64,
    pub kind: String,
    pub fields: Vec<String>,
}

impl Reply {
    /// Kind and fields in one row, as a test writes them.
    pub fn row(&self) -> Vec<&str> {
        let kind = [self.kind.as_str()].into_iter();
        kind.chain(self.fields.iter().map(String::as_str)).collect()
    }
}

/// A server, and what its scripts returned so far.
#[derive(Debug)]
pub struct Scripts {
    pub redis: Stores,
    /// For how long tokens are remembered.
    pub memory: Duration,
    /// What services say of it to the scripts that ask.
    pub redis_was_away: bool,
    family: &'static str,
    keys: fn(&str) -> Vec<String>,
    /// Per script, what of its header has been seen.
    seen: BTreeMap<String, BTreeSet<String>>,
}

/// What all scripts take first.
#[derive(Clone, Copy, Debug)]
pub struct Common {
    pub not_after: i64,
    pub highest_seen: i64,
    pub memory: Duration,
}

impl Default for Common {
    fn default() -> Self {
        Self {
            not_after: 1 << 53,
            highest_seen: 0,
            memory: Duration::from_secs(600),
        }
    }
}

impl Scripts {
    /// The scripts of one family, each given the KEYS that `keys` makes of a name.
    pub async fn start(family: &'static str, keys: fn(&str) -> Vec<String>) -> Self {
        Self {
            redis: Stores::start(Backend::Redis).await,
            memory: Common::default().memory,
            redis_was_away: false,
            family,
            keys,
            seen: BTreeMap::new(),
        }
    }

    pub async fn run(&mut self, script: &str, name: &str, arguments: &[String]) -> Reply {
        let common = Common {
            memory: self.memory,
            ..Common::default()
        };
        self.run_with(common, script, name, arguments).await
    }

    /// Too late: what the call was to do is of no interest, since it does nothing.
    pub async fn run_late(&mut self, script: &str, name: &str, arguments: &[String]) -> Reply {
        let common = Common {
            not_after: self.redis.now().await - 1,
            ..Common::default()
        };
        self.run_with(common, script, name, arguments).await
    }

    /// Panics where the script returns what its header does not document.
    pub async fn run_with(
        &mut self,
        common: Common,
        script: &str,
        name: &str,
        arguments: &[String],
    ) -> Reply {
        let text = assemble(self.family, script);
        let value = self
            .eval(common, &text, name, arguments)
            .await
            .unwrap_or_else(|error| panic!("{script} failed: {error}"));

        let Value::Array(values) = value else {
            panic!("{script} returned {value:?}");
        };
        let [Value::Int(now), kind, fields @ ..] = &values[..] else {
            panic!("{script} returned {values:?}");
        };
        let reply = Reply {
            now: *now,
            kind: as_text(kind),
            fields: fields.iter().map(as_text).collect(),
        };
        let documented = returns_in_header(&read_lua(&format!("{script}.lua")));
        let Some(entry) = documented
            .iter()
            .find(|entry| entry.describes(&reply.kind, fields))
        else {
            panic!("the header of {script} does not document {values:?}");
        };
        self.seen
            .entry(script.to_owned())
            .or_default()
            .insert(entry.label(&reply.fields));
        reply
    }

    /// What Redis says of a script that fails.
    pub async fn error_of(&self, script: &str, name: &str, arguments: &[String]) -> String {
        let text = assemble(self.family, script);
        let result = self.eval(Common::default(), &text, name, arguments).await;
        result.expect_err("the script fails")
    }

    async fn eval(
        &self,
        common: Common,
        text: &str,
        name: &str,
        arguments: &[String],
    ) -> Result<Value, String> {
        let keys = (self.keys)(name);
        let mut command = redis::cmd("EVAL");
        let text = self.redis.pin_time(text).await;
        command.arg(text).arg(keys.len()).arg(keys);
        command.arg(pack(common, arguments));
        let replies = command.query_async(&mut self.redis.connection()).await;
        let [reply]: [Value; 1] = replies.map_err(|error| error.to_string())?;
        match reply {
            Value::SimpleString(error) => Err(error),
            reply => Ok(reply),
        }
    }

    /// Runs a script of the test's own behind the shared parts. Returns the time and, of each value that it returned, the
    /// texts: one of a scalar, any number of a list.
    pub async fn look(&mut self, name: &str, body: &str) -> (i64, Vec<Vec<String>>) {
        let text = assemble_from(self.family, body, "");
        let value = self
            .eval(Common::default(), &text, name, &[])
            .await
            .expect("a test's own script runs");
        match value {
            Value::Array(values) => match &values[..] {
                [Value::Int(now), _, values @ ..] => (*now, values.iter().map(as_texts).collect()),
                other => panic!("it returned {other:?}"),
            },
            other => panic!("it returned {other:?}"),
        }
    }

    /// Everything that the script's header documents has been returned.
    pub fn assert_header_was_seen(&self, script: &str) {
        let documented = returns_in_header(&read_lua(&format!("{script}.lua")));
        let documented: BTreeSet<String> = documented.iter().flat_map(Return::labels).collect();
        assert_eq!(
            self.seen.get(script),
            Some(&documented),
            "returns of {script}: left was seen, right is documented"
        );
    }
}

fn as_texts(value: &Value) -> Vec<String> {
    match value {
        Value::Array(values) => values.iter().map(as_text).collect(),
        other => vec![as_text(other)],
    }
}

pub fn as_text(value: &Value) -> String {
    match value {
        Value::Int(integer) => integer.to_string(),
        Value::BulkString(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Array(values) => {
            let values: Vec<String> = values.iter().map(as_text).collect();
            format!("[{}]", values.join(", "))
        }
        other => panic!("no script returns {other:?}"),
    }
}

/// One line of a header's "Returns".
#[derive(Clone, Debug)]
struct Return {
    kind: String,
    fields: Vec<String>,
    /// The reasons of a loss; empty for any other kind.
    reasons: Vec<String>,
}

impl Return {
    /// `'kind', field, {field, field}}: description`
    fn parse(text: &str) -> Self {
        let end = closing_brace(text).unwrap_or_else(|| panic!("no closing brace in {text:?}"));
        let mut parts = split_at_commas(&text[..end]).into_iter();
        let kind = parts.next().expect("a split text has a first part");
        let fields: Vec<String> = parts.collect();
        let reasons = match fields.as_slice() {
            [only] if only == "reason" => capitals(&text[end..]),
            _ => vec![],
        };
        Self {
            kind: kind.trim_matches('\'').to_owned(),
            fields,
            reasons,
        }
    }

    /// An array that the header spells out has as many elements; one that it only names may have any.
    fn describes(&self, kind: &str, fields: &[Value]) -> bool {
        let alike = |(documented, value): (&String, &Value)| match documented.strip_prefix('{') {
            None => true,
            Some(inner) if inner.contains("...") => matches!(value, Value::Array(_)),
            Some(inner) => {
                let length = split_at_commas(inner.trim_end_matches('}')).len();
                matches!(value, Value::Array(values) if values.len() == length)
            }
        };
        self.kind == kind
            && self.fields.len() == fields.len()
            && self.fields.iter().zip(fields).all(alike)
    }

    fn label(&self, fields: &[String]) -> String {
        match self.reasons.as_slice() {
            [] => format!("{} {}", self.kind, self.fields.join(", ")),
            _ => format!("{} {}", self.kind, fields.join(", ")),
        }
    }

    fn labels(&self) -> Vec<String> {
        match self.reasons.as_slice() {
            [] => vec![self.label(&[])],
            reasons => reasons
                .iter()
                .map(|reason| self.label(std::slice::from_ref(reason)))
                .collect(),
        }
    }
}

/// The part of a header that begins with "Returns after {now," and goes on as long as lines are indented.
fn returns_in_header(text: &str) -> Vec<Return> {
    let lines = text
        .lines()
        .skip_while(|line| !line.starts_with("-- Returns after {now,"));
    let mut returns: Vec<String> = Vec::new();
    for line in lines.skip(1).map_while(|line| line.strip_prefix("--   ")) {
        match returns.last_mut() {
            Some(last) if !line.starts_with('\'') => {
                last.push(' ');
                last.push_str(line.trim());
            }
            _ => returns.push(line.to_owned()),
        }
    }
    returns.iter().map(|text| Return::parse(text)).collect()
}

fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0;
    text.find(|c| {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        depth < 0
    })
}

fn split_at_commas(text: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut depth = 0;
    for c in text.chars() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        match (c, parts.last_mut()) {
            (',', _) if depth == 0 => parts.push(String::new()),
            (_, Some(part)) => part.push(c),
            (_, None) => {}
        }
    }
    parts.iter().map(|part| part.trim().to_owned()).collect()
}

/// The words in capitals, underscores included.
fn capitals(text: &str) -> Vec<String> {
    let is_part = |c: char| c.is_ascii_uppercase() || c == '_';
    text.split(|c: char| !is_part(c))
        .filter(|word| word.len() > 2)
        .map(str::to_owned)
        .collect()
}
