//! Runs the Lua scripts without the server, and validates their replies against their headers.

use super::{Backend, Stores};
use redis::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

#[path = "../../../src/store/assembly.rs"]
mod assembly;

/// A script as the server loads it. Cached, because assembly is slow in a debug build.
pub fn assemble(family: &str, name: &str) -> String {
    static CACHE: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());
    let mut cache = CACHE.lock().unwrap();
    let script = cache.entry(format!("{family} {name}"));
    script.or_insert_with(|| read_script(family, name)).clone()
}

fn read_script(family: &str, name: &str) -> String {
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
        "member" => assembly::MEMBER.assemble(general, fast),
        _ => assembly::CLAIMS.assemble(general, fast),
    }
}

/// Packs the arguments of one call of a batch. `#5` is the integer 5.
pub fn pack(common: Common, arguments: &[String]) -> Vec<u8> {
    let memory = i64::try_from(common.memory.as_millis()).unwrap();
    let mut packed = Vec::new();
    for number in [common.not_after, common.highest_seen, memory] {
        rmp::encode::write_sint(&mut packed, number).unwrap();
    }
    for argument in arguments {
        match argument.strip_prefix('#').and_then(|n| n.parse().ok()) {
            Some(number) => rmp::encode::write_sint(&mut packed, number).map(drop),
            None => rmp::encode::write_str(&mut packed, argument),
        }
        .unwrap();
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

/// A script's reply. Its fields are text, with arrays as `[a, b]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    pub now: i64,
    pub kind: String,
    pub fields: Vec<String>,
}

impl Reply {
    /// The kind, followed by the fields.
    pub fn row(&self) -> Vec<&str> {
        let kind = [self.kind.as_str()].into_iter();
        kind.chain(self.fields.iter().map(String::as_str)).collect()
    }
}

/// A Redis server to run one family of scripts on.
#[derive(Debug)]
pub struct Scripts {
    pub redis: Stores,
    /// The spent-token retention.
    pub memory: Duration,
    family: &'static str,
    keys: fn(&str) -> Vec<String>,
    /// Per script, the documented replies that it has returned.
    seen: BTreeMap<String, BTreeSet<String>>,
}

/// The first arguments of every script.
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
    /// `keys` maps a name to the KEYS of a call.
    pub async fn start(family: &'static str, keys: fn(&str) -> Vec<String>) -> Self {
        Self {
            redis: Stores::start(Backend::Redis).await,
            memory: Common::default().memory,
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

    /// Panics on a reply that the script's header does not document.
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

    /// The error of a call that must fail.
    pub async fn error_of(&self, script: &str, name: &str, arguments: &[String]) -> String {
        let text = assemble(self.family, script);
        let result = self.eval(Common::default(), &text, name, arguments).await;
        result.unwrap_err()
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
        command.arg(text).arg(keys.len()).arg(keys);
        command.arg(pack(common, arguments));
        let replies = command.query_async(&mut self.redis.connection()).await;
        let [reply]: [Value; 1] = replies.map_err(|error| error.to_string())?;
        match reply {
            Value::SimpleString(error) => Err(error),
            reply => Ok(reply),
        }
    }

    /// Runs a script from [`assemble_from`]. Returns the time, and each field as a list.
    pub async fn inspect(&self, name: &str, script: &str) -> (i64, Vec<Vec<String>>) {
        let reply = self.eval(Common::default(), script, name, &[]).await;
        match &reply.unwrap().into_sequence().unwrap()[..] {
            [Value::Int(now), _, values @ ..] => (*now, values.iter().map(as_texts).collect()),
            other => panic!("unexpected reply {other:?}"),
        }
    }

    /// Asserts that the script has returned every reply that its header documents.
    pub fn assert_header_was_seen(&self, script: &str) {
        let documented = returns_in_header(&read_lua(&format!("{script}.lua")));
        let documented: BTreeSet<String> = documented.iter().flat_map(Return::labels).collect();
        assert_eq!(
            self.seen.get(script),
            Some(&documented),
            "replies of {script}: seen (left) and documented (right)"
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
        other => panic!("unexpected value {other:?}"),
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
        let kind = parts.next().unwrap();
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

    /// A reply or an array must have the documented length, unless the header uses `...`.
    fn describes(&self, kind: &str, fields: &[Value]) -> bool {
        let matches = |(documented, value): (&String, &Value)| match documented.strip_prefix('{') {
            None => true,
            Some(inner) if inner.contains("...") => matches!(value, Value::Array(_)),
            Some(inner) => {
                let length = split_at_commas(inner.trim_end_matches('}')).len();
                matches!(value, Value::Array(values) if values.len() == length)
            }
        };
        let may_go_on = self.fields.last().is_some_and(|last| last == "...");
        let required = self.fields.len() - usize::from(may_go_on);
        self.kind == kind
            && (fields.len() == required || may_go_on && fields.len() > required)
            && self.fields.iter().zip(fields).all(matches)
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

/// Parses the indented lines after "Returns after {now,".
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

/// The upper-case words, such as `LEASE_OVER`.
fn capitals(text: &str) -> Vec<String> {
    let is_part = |c: char| c.is_ascii_uppercase() || c == '_';
    text.split(|c: char| !is_part(c))
        .filter(|word| word.len() > 2)
        .map(str::to_owned)
        .collect()
}
