//! Path rules. A rule applies to its prefix and everything below it, and inherits the options of
//! shorter prefixes.

use std::sync::Arc;
use std::time::Duration;

use claimlock_client::Policy;
use claimlock_client::middleware::{IdempotencyLayer, IdempotencyService};
use http::Method;
use tower::Layer as _;

use super::event_id::EventId;
use super::reporter::Reporter;
use super::rule::{KeyMode, RouteOption, Rule, normalize};
use super::upstream::Upstream;

/// Stripe retries for three days, and the Standard Webhooks sample schedule for 75 hours.
const WEBHOOK_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
const SCOPE_REQUIRED: &str = "--scope-header, --scope-credential-header or --scope-shared is required, unless every --route has an event-id";

/// What applies without a rule.
pub(crate) struct Defaults {
    /// From [`Scope::layer`](super::Scope::layer).
    pub(crate) layer: IdempotencyLayer,
    pub(crate) upstream: Upstream,
    /// Outlasts the attempt in flight, which may be a forgery.
    pub(crate) webhook_wait: Duration,
    /// Without a scope, only webhooks can be protected.
    pub(crate) has_scope: bool,
}

pub(super) struct Route {
    pub(super) prefix: String,
    lower_case_prefix: String,
    /// Those that `key=required` and `event-id=` apply to.
    methods: Vec<Method>,
    /// Whether a write with an `Idempotency-Key` is protected.
    pub(super) takes_keys: bool,
    wait: Duration,
    pub(super) key: KeyMode,
    pub(super) policy: Policy,
    pub(super) event_id: Option<EventId>,
    pub(super) service: IdempotencyService<Upstream>,
}

impl Route {
    /// `rules` are sorted by the length of their prefix.
    fn new(
        prefix: &str,
        rules: &[Rule],
        defaults: &Defaults,
        reporter: &Arc<Reporter>,
    ) -> Result<Self, String> {
        use RouteOption as O;
        let rules = applicable(prefix, rules);
        let webhook = rules.iter().find(|rule| rule.is_webhook());
        let (mut key, mut layer) = (KeyMode::Optional, defaults.layer.clone());
        let (mut methods, mut event_id) = (vec![Method::POST, Method::PATCH], None);
        let mut wait = webhook.map_or(Duration::ZERO, |_| defaults.webhook_wait);
        let mut policy = webhook.map_or(Policy::MarkUncertain, |_| Policy::TakeOver);
        let mut retention = WEBHOOK_RETENTION;
        for rule in &rules {
            let refuse = |why| Err(format!("--route {}/: {why}", rule.prefix));
            // An API's options, such as a short wait, could lose or repeat events.
            let is_api = webhook.is_some_and(|it| rule.prefix.len() < it.prefix.len());
            if rule.is_webhook() && key == KeyMode::Exempt {
                key = KeyMode::Optional;
            }
            for option in rule.options.clone() {
                match option {
                    O::Key(KeyMode::Exempt) if rule.is_webhook() => {
                        return refuse("event-id cannot be combined with key=exempt");
                    }
                    O::Key(mode) => key = mode,
                    O::FailOpen(fail_open) => layer = layer.fail_open(fail_open),
                    _ if is_api => {}
                    O::OnFailure(Policy::MarkUncertain)
                    | O::Store(_)
                    | O::Free(..)
                    | O::ResponseRetention(_)
                        if webhook.is_some() =>
                    {
                        return refuse(
                            "event-id cannot be combined with on-failure=uncertain, store, free or response-retention",
                        );
                    }
                    O::NoEventId => {}
                    O::Methods(list) => methods = list,
                    O::EventId(source) => event_id = Some(source),
                    O::OnFailure(chosen) => policy = chosen,
                    O::Wait(time) => wait = time,
                    O::Retention(time) => (layer, retention) = (layer.retention(time), time),
                    O::ResponseRetention(time) => layer = layer.response_retention(time),
                    O::Store(list) => layer = layer.store_status(move |it| list.contains(it)),
                    O::Free(list, defaults) => {
                        layer = layer
                            .free_default_statuses(defaults)
                            .free_status(move |it| list.contains(it))
                    }
                }
            }
        }
        if let Some(source) = event_id.clone() {
            layer = layer
                .webhook(retention, move |headers, body| source.find(headers, body))
                .key_required(key == KeyMode::Required);
        } else if !defaults.has_scope {
            if key != KeyMode::Exempt && !rules.is_empty() {
                return Err(SCOPE_REQUIRED.to_owned());
            }
            methods.clear();
        }
        let (reporter, route) = (reporter.clone(), format!("{prefix}/"));
        let layer = layer
            .on_event(move |event| reporter.report_on(&route, event.outcome, event.error))
            .on_lease_over(policy)
            .wait(wait)
            .in_gateway();
        Ok(Self {
            prefix: prefix.to_owned(),
            lower_case_prefix: prefix.to_lowercase(),
            service: layer.layer(defaults.upstream.clone()),
            methods,
            takes_keys: defaults.has_scope && event_id.is_none(),
            wait,
            key,
            policy,
            event_id,
        })
    }

    /// Some servers ignore the case of a method.
    pub(super) fn covers(&self, method: &Method) -> bool {
        let mut names = self.methods.iter().map(Method::as_str);
        names.any(|name| name.eq_ignore_ascii_case(method.as_str()))
    }
}

/// Sorted by the length of the prefix. The first is the root.
pub(super) struct Routes(Vec<Route>);

impl Routes {
    pub(super) fn new(
        mut rules: Vec<Rule>,
        defaults: &Defaults,
        reporter: &Arc<Reporter>,
    ) -> Result<Self, String> {
        if !defaults.has_scope && !rules.iter().any(Rule::is_webhook) {
            return Err(SCOPE_REQUIRED.to_owned());
        }
        rules.sort_by_key(|rule| rule.prefix.len());
        let prefixes = rules.iter().map(|rule| rule.prefix.as_str());
        let prefixes = std::iter::once("").chain(prefixes.filter(|it| !it.is_empty()));
        let routes = prefixes.map(|prefix| Route::new(prefix, &rules, defaults, reporter));
        routes.collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn any_covers(&self, method: &Method) -> bool {
        self.0.iter().any(|route| route.covers(method))
    }

    pub(super) fn longest_wait(&self) -> Duration {
        self.0.iter().map(|it| it.wait).max().unwrap_or_default()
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

/// The rules at and above `prefix`, except the webhook rules that an `event-id=none` ends.
fn applicable<'a>(prefix: &str, rules: &'a [Rule]) -> Vec<&'a Rule> {
    let mut found = Vec::<&Rule>::new();
    for rule in rules.iter().filter(|rule| is_under(prefix, &rule.prefix)) {
        let mut options = rule.options.iter();
        if options.any(|option| matches!(option, RouteOption::NoEventId))
            && let Some(webhook) = found.iter().copied().find(|it| it.is_webhook())
        {
            found.retain(|it| it.prefix.len() < webhook.prefix.len());
        }
        found.push(rule);
    }
    found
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
