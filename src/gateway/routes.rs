//! Path rules. A rule applies to its prefix and everything below it, and inherits the options of
//! shorter prefixes.

use std::ops::RangeInclusive;
use std::time::Duration;

use claimlock_client::Policy;
use claimlock_client::middleware::{IdempotencyLayer, IdempotencyService};
use percent_encoding::percent_decode_str;
use tower::Layer as _;

use super::upstream::Upstream;
use crate::config::any_duration;

/// How a route treats the idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyMode {
    Optional,
    Required,
    Exempt,
}

#[derive(Clone, Debug)]
enum RouteOption {
    Key(KeyMode),
    OnFailure(Policy),
    Wait(Duration),
    Store(Vec<RangeInclusive<u16>>),
    ResponseRetention(Duration),
}

/// One `--route` flag.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    /// Without a trailing slash, so empty for the root.
    prefix: String,
    options: Vec<RouteOption>,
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
        let options = words.map(parse_option).collect::<Result<Vec<_>, _>>()?;
        if options.is_empty() {
            return Err(format!(
                "expected options after the path, as in '{path} key=required'"
            ));
        }
        Ok(Self { prefix, options })
    }

    pub(crate) fn wait(&self) -> Option<Duration> {
        self.options.iter().rev().find_map(|option| match option {
            RouteOption::Wait(wait) => Some(*wait),
            _ => None,
        })
    }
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
        ("store", list) => {
            let ranges: Option<_> = list.split(',').map(parse_statuses).collect();
            RouteOption::Store(
                ranges.ok_or("expected statuses from 200 to 599, as in store=200-299,404")?,
            )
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

fn parse_statuses(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (200 <= first && first <= last && last <= 599).then_some(first..=last)
}

pub(super) struct Route {
    prefix: String,
    lower_case_prefix: String,
    pub(super) key: KeyMode,
    pub(super) service: IdempotencyService<Upstream>,
}

/// Sorted by the length of the prefix. The first is the root.
pub(super) struct Routes(Vec<Route>);

impl Routes {
    pub(super) fn new(
        mut rules: Vec<Rule>,
        defaults: &IdempotencyLayer,
        upstream: &Upstream,
    ) -> Self {
        rules.sort_by_key(|rule| rule.prefix.len());
        let route = |prefix: &str| {
            let (mut key, mut layer) = (KeyMode::Optional, defaults.clone());
            let applicable = rules.iter().filter(|rule| is_under(prefix, &rule.prefix));
            for option in applicable.flat_map(|rule| rule.options.clone()) {
                match option {
                    RouteOption::Key(mode) => key = mode,
                    RouteOption::OnFailure(policy) => layer = layer.on_lease_over(policy),
                    RouteOption::Wait(wait) => layer = layer.wait(wait),
                    RouteOption::ResponseRetention(time) => layer = layer.response_retention(time),
                    RouteOption::Store(ranges) => {
                        layer = layer.store_status(move |status| {
                            ranges.iter().any(|range| range.contains(&status.as_u16()))
                        });
                    }
                }
            }
            Route {
                prefix: prefix.to_owned(),
                lower_case_prefix: prefix.to_lowercase(),
                key,
                service: layer.layer(upstream.clone()),
            }
        };
        let prefixes = rules
            .iter()
            .map(|rule| rule.prefix.as_str())
            .filter(|prefix| !prefix.is_empty());
        Self(std::iter::once("").chain(prefixes).map(route).collect())
    }

    /// Returns `None` if the route depends on how the upstream interprets the path.
    pub(super) fn find(&self, path: &str) -> Option<&Route> {
        if let [root] = &self.0[..] {
            return Some(root);
        }
        let normal = normalize(path)?;
        let literal = self.0.iter().rfind(|route| matches(path, &route.prefix))?;
        let lenient = self
            .0
            .iter()
            .rfind(|route| matches(&normal, &route.lower_case_prefix))?;
        (literal.lower_case_prefix == lenient.lower_case_prefix).then_some(literal)
    }
}

fn is_under(path: &str, prefix: &str) -> bool {
    let rest = path.strip_prefix(prefix);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Also accepts a file extension, because Rails routes `/charges.json` like `/charges`.
fn matches(path: &str, prefix: &str) -> bool {
    let extension = path.strip_prefix(prefix).and_then(|r| r.strip_prefix('.'));
    is_under(path, prefix) || extension.is_some_and(|extension| !extension.contains('/'))
}

/// The path as the most lenient server would read it. Returns `None` if it has dot segments, whose
/// effect depends on the order in which a server decodes and resolves them.
fn normalize(path: &str) -> Option<String> {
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
