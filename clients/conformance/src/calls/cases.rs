//! The format of the cases.

use crate::failed::{Failed, Result};
use crate::proxy::Mode;
use crate::suite;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Case {
    pub name: String,
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// The client must refuse its settings, so the driver is not expected to start.
    #[serde(default)]
    pub refused: bool,
    /// In seconds.
    pub call_timeout: Option<f64>,
    /// An optional command. The case is skipped if the driver responds UNSUPPORTED.
    pub needs: Option<String>,
    /// Replaces the server with a stub.
    #[serde(rename = "standIn")]
    pub stub: Option<StubScript>,
    /// Replaces the single server with two replicas.
    pub deployment: Option<DeploymentSpec>,
    /// Runs the case a second time, with its locks on a quorum.
    #[serde(default)]
    also_on_quorum: bool,
    #[serde(skip)]
    pub is_on_quorum: bool,
    pub steps: Vec<Step>,
    /// The timeout in seconds.
    #[serde(default = "three_minutes")]
    pub limit: u64,
}

/// On a busy machine, a single step may take a minute.
fn three_minutes() -> u64 {
    180
}

/// Two replicas on one Redis, and how the driver reaches them. Only replica 1 is reachable until a
/// `route` step, so a case knows which one the client is using. `redis` takes the place of `network`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct DeploymentSpec {
    /// What the driver connects to.
    pub front: FrontSpec,
    /// Extra variables for the replicas.
    #[serde(default)]
    pub server_env: BTreeMap<String, String>,
    /// Requires a bearer token, which the driver has.
    #[serde(default)]
    pub token: bool,
    /// Requires mutual TLS. The driver starts with an expired certificate.
    #[serde(default)]
    pub mutual_tls: bool,
}

/// What is in front of the replicas.
#[derive(Debug, Clone, Deserialize)]
#[serde(
    deny_unknown_fields,
    rename_all = "camelCase",
    rename_all_fields = "camelCase"
)]
pub enum FrontSpec {
    /// Nothing: the driver gets a list of endpoints, with replica 2 first.
    Endpoints,
    /// A connection-level balancer.
    Tcp,
    /// A request-level proxy. It does not support `mutualTls`.
    Http2 {
        /// The age at which it aborts a request.
        timeout_ms: Option<u64>,
        /// The HTTP statuses that it sends in turn when a replica is down.
        #[serde(default)]
        statuses: Vec<u16>,
    },
}

/// The stub's responses by RPC, in order. The last one repeats. Other RPCs return UNIMPLEMENTED.
/// A pipelined request counts as a unary one, with `timeout` as its `grpc-timeout`.
pub type StubScript = BTreeMap<String, Vec<StubResponse>>;

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub enum StubResponse {
    Response(Value),
    /// An encoded response, in hexadecimal.
    Bytes(String),
    Status(StubStatus),
    /// No response.
    Silence,
    /// Renews every lease on a KeepAlive stream.
    Renewed,
    /// The same, with a delay in milliseconds.
    RenewedAfter(u64),
    /// Reports every lease on a KeepAlive stream as lost, with this reason number.
    Lost(i32),
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct StubStatus {
    pub code: String,
    #[serde(default)]
    pub message: String,
    pub reason: Option<String>,
    pub retry_after_ms: Option<u64>,
    #[serde(default)]
    pub metadata: std::collections::HashMap<String, String>,
}

/// One action, and its parameters.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub struct Step {
    /// Sends a command to the driver. A claim's `onLeaseOver` defaults to `TAKE_OVER`, and `null` omits it.
    pub r#do: Option<String>,
    /// Waits for the response to a started command.
    pub r#await: Option<String>,
    /// Asserts that a started command has no response yet.
    pub pending: Option<String>,
    /// Calls the server, bypassing the proxy and the driver.
    pub direct: Option<String>,
    /// Consumes a matching event, and waits for it if necessary.
    pub event: Option<Value>,
    /// Asserts that no matching event has arrived.
    pub no_event: Option<Value>,
    pub network: Option<Mode>,
    pub service: Option<ServerAction>,
    /// Sleeps for this many milliseconds.
    pub pass: Option<u64>,
    /// Names the current instant, for `since`.
    pub mark: Option<String>,
    /// Checks the stub's requests for this RPC against `times` and `each`. Stream messages count as
    /// `KeepAliveRequest`.
    pub asked: Option<String>,
    pub driver: Option<DriverAction>,
    /// Waits for the driver to exit with this code.
    pub exits: Option<i32>,
    pub stderr: Option<Value>,
    /// The replicas that receive new connections or requests.
    pub route: Option<Vec<usize>>,
    /// Changes the network between a replica and Redis.
    pub redis: Option<Mode>,
    /// Changes the driver's certificate.
    pub certificate: Option<CertificateAction>,
    /// Starts a caller with an invalid token, and waits for this many rejections.
    pub bad_tokens: Option<usize>,
    /// Waits until the number of errors sent by the HTTP/2 proxy matches this pattern.
    pub proxy_errors: Option<Value>,

    /// The replica that `service` or `redis` applies to.
    pub replica: Option<usize>,
    pub with: Option<Value>,
    /// Names the command for `await` and `cancel`, instead of waiting for its response.
    pub started: Option<String>,
    pub ok: Option<Value>,
    pub error: Option<Value>,
    /// Polls until the response matches.
    pub eventually: Option<Value>,
    /// Makes `asked` ignore the requests that do not match.
    pub only: Option<Value>,
    pub times: Option<Value>,
    /// Matches `{request, metadata, peer, behindNewWork}`. The last is true if the request's connection
    /// has carried a `Claim` or an `AcquireLock`.
    pub each: Option<Value>,
    /// The latest time for the response, in milliseconds. The default is a minute.
    pub within: Option<u64>,
    /// The earliest time for the response, in milliseconds.
    pub not_before: Option<u64>,
    /// The `mark` from which both count, instead of the step's start.
    pub since: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServerAction {
    Kill,
    /// SIGTERM.
    Stop,
    /// Starts on the same ports and data.
    Start,
    Restart,
    /// SIGSTOP.
    Freeze,
    /// SIGCONT.
    Thaw,
}

/// What happens to the driver's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CertificateAction {
    /// Replaces the certificate and key with a long-lived pair.
    Renew,
    /// Replaces only the certificate, so that the key does not match.
    RenewWithoutKey,
    /// Replaces both with a pair that expires after this many milliseconds.
    ShortLived(u64),
    /// Waits until the short-lived certificate has expired.
    AwaitExpiry,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DriverAction {
    Kill,
    /// Closes its standard input.
    Eof,
}

/// Reads and validates the cases in a directory.
pub fn read(directory: &Path) -> Result<Vec<Case>> {
    let cases: Vec<Case> = suite::read(directory)?;
    let mut names = BTreeSet::new();
    for case in &cases {
        case.check(&mut names)
            .map_err(|failed| failed.prefix(&case.name))?;
    }
    Ok(cases)
}

impl Case {
    fn check(&self, names: &mut BTreeSet<String>) -> Result<()> {
        if !names.insert(self.name.clone()) {
            return Err(Failed::new("another case has this name"));
        }
        let backends = [
            self.stub.is_some(),
            self.deployment.is_some(),
            self.also_on_quorum,
        ];
        if backends.into_iter().filter(|&is_set| is_set).count() > 1 {
            return Err(Failed::new(
                "standIn, deployment and alsoOnQuorum are mutually exclusive",
            ));
        }
        if !self.steps.iter().any(Step::expects) {
            return Err(Failed::new("the case expects nothing, so it cannot fail"));
        }
        let steps = self.steps.iter().enumerate();
        for (number, step) in steps {
            let place = format!("step {}", number + 1);
            step.check().map_err(|failed| failed.prefix(place))?;
        }
        Ok(())
    }

    pub fn variants(self) -> impl Iterator<Item = Self> {
        let on_quorum = self.also_on_quorum.then(|| Self {
            name: format!("{}, on a quorum", self.name),
            is_on_quorum: true,
            ..self.clone()
        });
        std::iter::once(self).chain(on_quorum)
    }

    pub fn limit(&self) -> Duration {
        Duration::from_secs(self.limit)
    }
}

impl Step {
    fn expects(&self) -> bool {
        let patterns = [
            &self.ok,
            &self.error,
            &self.eventually,
            &self.event,
            &self.times,
            &self.stderr,
        ];
        patterns.iter().any(|pattern| pattern.is_some()) || self.pending.is_some()
    }

    fn check(&self) -> Result<()> {
        let count = self.actions().len();
        if count != 1 {
            return Err(Failed::new(format!(
                "the step has {count} actions instead of one"
            )));
        }
        let expected = [&self.ok, &self.error, &self.eventually];
        let expected = expected.iter().filter(|pattern| pattern.is_some()).count();
        let has_response = self.r#do.is_some() || self.r#await.is_some() || self.direct.is_some();
        let required = usize::from(has_response && self.started.is_none());
        if expected != required {
            return Err(Failed::new(
                "a response needs exactly one of ok, error and eventually",
            ));
        }
        if self.eventually.is_some() && self.direct.is_none() {
            return Err(Failed::new("eventually requires direct"));
        }
        if self.asked.is_some() && self.times.is_none() {
            return Err(Failed::new("asked requires times"));
        }
        Ok(())
    }

    /// Each action that is set, as the report shows it. A valid step has one.
    pub fn actions(&self) -> Vec<String> {
        fn show(name: &str, value: &Option<impl Debug>) -> Option<String> {
            value.as_ref().map(|value| format!("{name} {value:?}"))
        }
        let pattern =
            |name: &str, value: &Option<Value>| Some(format!("{name} {}", value.as_ref()?));
        let actions = [
            show("do", &self.r#do),
            show("await", &self.r#await),
            show("pending", &self.pending),
            show("direct", &self.direct),
            pattern("event", &self.event),
            pattern("noEvent", &self.no_event),
            show("network", &self.network),
            show("service", &self.service),
            show("pass", &self.pass),
            show("mark", &self.mark),
            show("asked", &self.asked),
            show("driver", &self.driver),
            show("exits", &self.exits),
            show("route", &self.route),
            show("redis", &self.redis),
            show("certificate", &self.certificate),
            show("badTokens", &self.bad_tokens),
            pattern("proxyErrors", &self.proxy_errors),
        ];
        actions.into_iter().flatten().collect()
    }

    pub fn arguments(&self) -> Value {
        let none = || Value::Object(Map::new());
        self.with.clone().unwrap_or_else(none)
    }
}
