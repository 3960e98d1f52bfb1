//! The syntax of `--route`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use claimlock_client::Policy;
use claimlock_client::middleware::IdempotencyLayer;
use http::{Method, StatusCode};
use percent_encoding::percent_decode_str;

use super::event_id::EventId;
use claimlock_common::settings::any_duration;

/// How a route treats the idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyMode {
    Optional,
    Required,
    Exempt,
}

#[derive(Clone, Debug)]
pub(super) enum RouteOption {
    Key(KeyMode),
    OnFailure(Policy),
    Wait(Duration),
    Methods(Vec<Method>),
    FailOpen(bool),
    EventId(EventId),
    NoEventId,
    Store(Statuses),
    /// The named statuses, and whether the default ones also apply.
    Free(Statuses, bool),
    Retention(Duration),
    ResponseRetention(Duration),
}

/// One `--route` flag.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    /// Without a trailing slash, so empty for the root.
    pub(super) prefix: String,
    pub(super) options: Vec<RouteOption>,
    /// The options as they were written.
    words: Vec<String>,
}

impl Rule {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut words = text.split_whitespace();
        let path = words.next().unwrap_or_default();
        let prefix = path.strip_suffix('/').unwrap_or(path).to_owned();
        let is_plain =
            path.is_ascii() && !path.contains(['*', '?', '#', '{']) && !path.contains("/:");
        if !path.starts_with('/') || !is_plain || normalize(&prefix) != Some(prefix.to_lowercase())
        {
            return Err(
                "expected a plain path prefix without wildcards or escapes, such as /v1/charges"
                    .into(),
            );
        }
        let words = Vec::from_iter(words.map(str::to_owned));
        let options = words.iter().map(|word| parse_option(word));
        let options = options.collect::<Result<Vec<_>, _>>()?;
        if options.is_empty() {
            return Err(format!(
                "expected options after the path, as in '{path} key=required'"
            ));
        }
        Ok(Self {
            prefix,
            options,
            words,
        })
    }

    pub(super) fn is_webhook(&self) -> bool {
        let mut options = self.options.iter();
        options.any(|option| matches!(option, RouteOption::EventId(_)))
    }
}

/// Refuses an option that has two values for one prefix, in one rule or several.
pub(super) fn refuse_repeats(rules: &[Rule]) -> Result<(), String> {
    let mut given = BTreeMap::<_, Vec<&str>>::new();
    for rule in rules {
        for (option, value) in rule.words.iter().filter_map(|word| word.split_once('=')) {
            given.entry((&rule.prefix, option)).or_default().push(value);
        }
    }
    for ((prefix, option), values) in given {
        let [earlier @ .., last] = &values[..] else {
            continue;
        };
        let parts = values.iter().map(|it| it.trim_start_matches("all:"));
        let list = Vec::from_iter(parts).join(",");
        let fix = match option {
            _ if earlier.iter().all(|it| it == last) => continue,
            "event-id" if !values.contains(&"none") => format!(
                "distinct events that share one of them would be dropped; write \
                 event-id=all:{}, with * for the array index of a batch. Events that were stored \
                 under {last} do not match that, so first read \"Change a route's ID\" in \
                 docs/guides/webhooks.md",
                Vec::from_iter(list.split(',').map(with_wildcard)).join(",")
            ),
            "methods" | "store" | "free" if !values.contains(&"none") => {
                format!("keep only one, or combine them as {option}={list}")
            }
            _ => "keep only one".to_owned(),
        };
        return Err(format!(
            "--route {prefix}/: {option}= has several values: {fix}"
        ));
    }
    Ok(())
}

/// Replaces a pointer's first index 0, which would identify a batch by its first event only.
fn with_wildcard(source: &str) -> String {
    let mut tokens = Vec::from_iter(source.split('/'));
    let index = tokens.iter().position(|it| *it == "0");
    if let Some(index) = index.filter(|_| !tokens.contains(&"*")) {
        tokens[index] = "*";
    }
    tokens.join("/")
}

fn parse_option(text: &str) -> Result<RouteOption, String> {
    Ok(match text.split_once('=').unwrap_or_default() {
        ("key", "optional") => RouteOption::Key(KeyMode::Optional),
        ("key", "required") => RouteOption::Key(KeyMode::Required),
        ("key", "exempt") => RouteOption::Key(KeyMode::Exempt),
        ("on-failure", "uncertain") => RouteOption::OnFailure(Policy::MarkUncertain),
        ("on-failure", "take-over") => RouteOption::OnFailure(Policy::TakeOver),
        ("wait", duration) => RouteOption::Wait(any_duration(duration)?),
        ("response-retention", duration) => RouteOption::ResponseRetention(retention(duration)?),
        ("retention", duration) => RouteOption::Retention(retention(duration)?),
        ("fail-open", value) => RouteOption::FailOpen(
            value
                .parse()
                .map_err(|_| "expected fail-open=true or fail-open=false")?,
        ),
        ("methods", list) => {
            let methods: Option<_> = list.split(',').map(parse_method).collect();
            RouteOption::Methods(methods.ok_or("expected a list of POST, PUT, PATCH and DELETE")?)
        }
        ("event-id", "none") => RouteOption::NoEventId,
        ("event-id", source) => RouteOption::EventId(EventId::parse(source).ok_or(
            "expected event-id=header:NAME or event-id=json:/FIELD, or several as in \
                event-id=all:header:NAME,json:/FIELD, with at most one * in each",
        )?),
        ("store", list) => RouteOption::Store(
            Statuses::parse(list.split(','), |status| (200..600).contains(&status))
                .ok_or("expected statuses from 200 to 599, as in store=200-299,404")?,
        ),
        ("free", "none") => RouteOption::Free(Statuses(Vec::new()), false),
        ("free", list) => {
            let named = list.split(',').filter(|it| *it != "default");
            let named = Statuses::parse(named, IdempotencyLayer::can_free).ok_or(
                "only 307, 308, 400-499 and 503 can free a key, as in free=default,503; \
                any other status, such as 502, can follow the work",
            )?;
            RouteOption::Free(named, list.split(',').any(|it| it == "default"))
        }
        _ => return Err(format!("unknown route option {text:?}; --help lists them")),
    })
}

pub(crate) fn retention(text: &str) -> Result<Duration, String> {
    match any_duration(text)? {
        Duration::ZERO => Err("a retention must be longer than zero".to_owned()),
        retention => Ok(retention),
    }
}

fn parse_method(name: &str) -> Option<Method> {
    let mut writes = [Method::POST, Method::PUT, Method::PATCH, Method::DELETE].into_iter();
    writes.find(|method| method.as_str().eq_ignore_ascii_case(name))
}

#[derive(Clone, Debug)]
pub(super) struct Statuses(Vec<RangeInclusive<u16>>);

impl Statuses {
    fn parse<'a>(list: impl Iterator<Item = &'a str>, is_allowed: fn(u16) -> bool) -> Option<Self> {
        let parse = |text: &str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            let range = first.parse().ok()?..=last.parse().ok()?;
            (!range.is_empty() && range.clone().all(is_allowed)).then_some(range)
        };
        list.map(parse).collect::<Option<_>>().map(Self)
    }

    pub(super) fn contains(&self, status: StatusCode) -> bool {
        self.0.iter().any(|range| range.contains(&status.as_u16()))
    }
}

/// The path as the most lenient server would read it. Returns `None` if it has dot segments, whose
/// effect depends on the order in which a server decodes and resolves them.
pub(super) fn normalize(path: &str) -> Option<String> {
    let decoded = percent_decode_str(path).decode_utf8_lossy();
    let decoded = percent_decode_str(&decoded)
        .decode_utf8_lossy()
        .to_lowercase();
    let mut normal = String::with_capacity(decoded.len());
    for segment in decoded.split(['/', '\\']) {
        match segment.split(';').next().unwrap_or_default().trim() {
            "" => {}
            "." | ".." => return None,
            name => normal.extend(["/", name]),
        }
    }
    Some(normal)
}
