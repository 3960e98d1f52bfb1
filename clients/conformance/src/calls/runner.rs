//! Runs one case: starts a server, a proxy and a driver, and executes the steps.

use super::cases::{Case, DriverAction, ServerAction, Step};
use super::deployment::Deployment;
use super::driver::{Driver, Response};
use super::stub::Stub;
use super::values::{Kind, Variables, fill, match_value};
use super::{bad_tokens, by_name, errors, quorum};
use crate::failed::{Context as _, Failed, Result};
use crate::proxy::{Proxy, Upstream};
use crate::report::Verdict;
use crate::server::Server;
use claimlock_client::Client;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio_util::task::AbortOnDropHandle;

/// The default time limit of a step, which allows for a busy machine.
const BOUND: Duration = Duration::from_secs(60);
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// No driver has this command, so each responds UNSUPPORTED.
const READY: &str = "ready";
const POLL_INTERVAL: Duration = Duration::from_millis(40);

#[derive(Debug, Clone)]
pub struct Config {
    /// The server binary.
    pub server: PathBuf,
    /// The driver's command.
    pub driver: Vec<String>,
    pub pipeline: bool,
}

struct Runner {
    driver: Driver,
    second_caller: Option<AbortOnDropHandle<()>>,
    /// `None` for a deployment, which has its own front.
    proxy: Option<Proxy>,
    backend: Backend,
    direct: Client,
    variables: Variables,
    started: BTreeMap<String, Started>,
    marks: BTreeMap<String, Instant>,
    consumed_events: Vec<usize>,
    _members: Vec<quorum::Member>,
    _directory: TempDir,
}

enum Backend {
    Server(Box<Server>),
    Stub(Stub),
    Deployment(Box<Deployment>),
}

/// A command that awaits its response.
#[derive(Debug, Clone)]
struct Started {
    id: u64,
    kind: Kind,
    at: Instant,
}

enum Stop {
    Failed(Failed),
    NotSupported(String),
}

impl From<Failed> for Stop {
    fn from(failed: Failed) -> Self {
        Self::Failed(failed)
    }
}

pub async fn run(config: &Config, case: &Case) -> Verdict {
    let mut runner = match Runner::start(config, case).await {
        Ok(runner) => runner,
        Err(failed) => return Verdict::Failed(failed),
    };
    for (number, step) in case.steps.iter().enumerate() {
        match runner.step(step, case).await {
            Ok(()) => {}
            Err(Stop::NotSupported(reason)) => return Verdict::NotSupported(reason),
            Err(Stop::Failed(failed)) => {
                let title = format!("step {}, {}", number + 1, step.actions().concat());
                let failed = failed.prefix(title).with(runner.driver.log());
                return Verdict::Failed(match &runner.backend {
                    Backend::Deployment(deployment) => failed.with(deployment.logs()),
                    _ => failed,
                });
            }
        }
    }
    match runner.driver.fault() {
        Some(fault) => Verdict::Failed(fault),
        None => Verdict::Passed,
    }
}

impl Runner {
    async fn start(config: &Config, case: &Case) -> Result<Self> {
        let directory = TempDir::new().context("cannot create a temporary directory")?;
        let mut members = Vec::new();
        let backend = match (&case.stub, &case.deployment) {
            (Some(script), _) => Backend::Stub(Stub::start(script).await?),
            (_, Some(spec)) => {
                let deployment = Deployment::start(&config.server, spec, directory.path()).await?;
                Backend::Deployment(Box::new(deployment))
            }
            _ if case.is_on_quorum => {
                let server;
                (server, members) = quorum::start(&config.server).await?;
                Backend::Server(Box::new(server))
            }
            _ => Backend::Server(Box::new(Server::start(&config.server, &[]).await?)),
        };
        let address = match &backend {
            Backend::Server(server) => server.grpc(),
            Backend::Stub(stub) => stub.address(),
            Backend::Deployment(deployment) => deployment.direct_addr(),
        };
        let direct = Client::connect_lazily(format!("http://{address}"))
            .context("cannot create a client")?;
        let (proxy, mut variables) = if let Backend::Deployment(deployment) = &backend {
            (None, deployment.driver_env.clone())
        } else {
            let proxy = Proxy::start(Upstream::Tcp(address));
            let endpoint = format!("http://{}", proxy.addr());
            let variables = BTreeMap::from([("CLAIMLOCK_ENDPOINT".to_owned(), endpoint)]);
            (Some(proxy), variables)
        };
        if let Some(limit) = case.call_timeout {
            variables.insert("CLAIMLOCK_CALL_TIMEOUT".to_owned(), limit.to_string());
        }
        if config.pipeline {
            variables.insert("CLAIMLOCK_PIPELINE".to_owned(), "1".to_owned());
        }
        variables.extend(case.env.clone());
        let mut driver = Driver::start(&config.driver, &variables, &directory.path().join("log"))?;
        // A runtime may take seconds to start, which must not count toward the first step.
        let up = async {
            if case.refused {
                return Ok(());
            }
            let ready = driver.send(READY, json!({})).await?;
            driver.response(ready, START_TIMEOUT).await.map(drop)
        };
        if let Err(failed) = up.await {
            // Gives it time to log the cause.
            let _ = driver.wait(Duration::from_secs(1)).await;
            return Err(failed.prefix("the driver did not start").with(driver.log()));
        }
        Ok(Self {
            driver,
            second_caller: None,
            proxy,
            backend,
            direct,
            variables: Variables::new(),
            started: BTreeMap::new(),
            marks: BTreeMap::new(),
            consumed_events: Vec::new(),
            _members: members,
            _directory: directory,
        })
    }

    async fn step(&mut self, step: &Step, case: &Case) -> std::result::Result<(), Stop> {
        let start = Instant::now();
        if let Some(name) = &step.r#do {
            let arguments = fill(&step.arguments(), &self.variables)?;
            let started = Started {
                kind: if name == "call" {
                    Kind::Message
                } else {
                    Kind::Driver
                },
                at: start,
                id: self.send(name, arguments).await?,
            };
            match &step.started {
                Some(name) => {
                    self.started.insert(name.clone(), started);
                }
                None => self.check_response(step, case, &started).await?,
            }
        } else if let Some(name) = &step.r#await {
            let started = self.started.remove(name);
            let mut started = started.ok_or_else(|| unknown(name))?;
            started.at = start;
            self.check_response(step, case, &started).await?;
        } else if let Some(name) = &step.pending {
            let started = self.started.get(name).ok_or_else(|| unknown(name))?;
            if let Some(response) = self.driver.try_response(started.id)? {
                return Err(
                    Failed::new(format!("it has a response: {}", describe(&response))).into(),
                );
            }
        } else if let Some(name) = &step.direct {
            self.direct(name, step).await?;
        } else if let Some(pattern) = &step.event {
            let within = step.within.map_or(BOUND, Duration::from_millis);
            let wanted = |event: &Value| {
                let variables = &mut self.variables.clone();
                match_value(pattern, Some(event), Kind::Driver, variables).is_ok()
            };
            let found = self
                .driver
                .event(&self.consumed_events, within, wanted)
                .await;
            let (number, event) = found.map_err(|failed| {
                failed.with(format_args!(
                    "events so far: {}",
                    json!(self.driver.events())
                ))
            })?;
            self.consumed_events.push(number);
            match_value(pattern, Some(&event), Kind::Driver, &mut self.variables)?;
        } else if let Some(pattern) = &step.no_event {
            let events = self.driver.events();
            let mut events = events.iter();
            let is_match = |event: &&Value| {
                let variables = &mut self.variables.clone();
                match_value(pattern, Some(event), Kind::Driver, variables).is_ok()
            };
            if let Some(event) = events.find(is_match) {
                return Err(Failed::new(format!("unexpected event {event}")).into());
            }
        } else if let Some(network) = step.network {
            let proxy = self.proxy.as_ref();
            let proxy = proxy.ok_or_else(|| Failed::new("a deployment has no network step"))?;
            proxy.set(network).await;
        } else if let Some(action) = step.service {
            self.server(action, step.replica).await?;
        } else if let Some(replicas) = &step.route {
            self.deployment()?.route(replicas).await?;
        } else if let Some(network) = step.redis {
            let replica = self.deployment()?.replica(step.replica)?;
            replica.redis.set(network).await;
        } else if let Some(action) = step.certificate {
            self.deployment()?.certificates()?.apply(action).await?;
        } else if let Some(rejections) = step.bad_tokens {
            let endpoint = format!("http://{}", self.deployment()?.http2_proxy()?.addr());
            self.second_caller = Some(bad_tokens::start(&endpoint, rejections).await?);
        } else if let Some(pattern) = &step.proxy_errors {
            self.await_proxy_errors(pattern, step).await?;
        } else if let Some(ms) = step.pass {
            tokio::time::sleep(Duration::from_millis(ms)).await;
        } else if let Some(name) = &step.mark {
            self.marks.insert(name.clone(), start);
        } else if let Some(name) = &step.asked {
            self.check_requests(name, step).await?;
        } else if let Some(action) = step.driver {
            match action {
                DriverAction::Kill => self.driver.signal(Signal::SIGKILL),
                DriverAction::Eof => self.driver.close(),
            }
        } else if let Some(code) = step.exits {
            let within = step.within.map_or(BOUND, Duration::from_millis);
            let status = self.driver.wait(within).await?;
            if status != Some(code) {
                let status = status.map_or("on a signal".to_owned(), |code| format!("with {code}"));
                return Err(Failed::new(format!("the driver exited {status}")).into());
            }
            if let Some(pattern) = &step.stderr {
                let log = json!(self.driver.log());
                match_value(pattern, Some(&log), Kind::Driver, &mut self.variables)?;
            }
        }
        Ok(())
    }

    async fn send(&mut self, name: &str, mut arguments: Value) -> Result<u64> {
        // Cases refer to commands by name, and drivers by ID.
        if name == "cancel" {
            let call = arguments["call"].as_str().unwrap_or_default().to_owned();
            let started = self.started.get(&call).ok_or_else(|| unknown(&call))?;
            arguments["call"] = json!(started.id);
        }
        self.driver.send(name, arguments).await
    }

    async fn check_response(
        &mut self,
        step: &Step,
        case: &Case,
        started: &Started,
    ) -> std::result::Result<(), Stop> {
        let since = match &step.since {
            Some(mark) => *self.marks.get(mark).ok_or_else(|| unknown(mark))?,
            None => started.at,
        };
        let bound = match step.within {
            Some(within) => {
                (since + Duration::from_millis(within)).saturating_duration_since(Instant::now())
            }
            None => BOUND,
        };
        let response = self.driver.response(started.id, bound).await?;
        if let Some(needed) = &case.needs
            && matches!(&response.result, Err(error) if error["kind"] == "UNSUPPORTED")
        {
            return Err(Stop::NotSupported(format!("the client has no {needed}")));
        }
        let matched = match (&response.result, &step.ok, &step.error) {
            (Ok(ok), Some(pattern), _) => {
                match_value(pattern, Some(ok), started.kind, &mut self.variables)
            }
            (Err(error), _, Some(pattern)) => {
                match_value(pattern, Some(error), Kind::Driver, &mut self.variables)
            }
            _ => Err(Failed::new("unexpected result")),
        };
        matched
            .map_err(|failed| failed.with(format_args!("the response: {}", describe(&response))))?;
        let elapsed = response.at.saturating_duration_since(since).as_millis();
        if step
            .not_before
            .is_some_and(|minimum| elapsed < u128::from(minimum))
        {
            let early = format!(
                "the response came too early, after {elapsed} ms: {}",
                describe(&response)
            );
            return Err(Failed::new(early).into());
        }
        Ok(())
    }

    async fn direct(&mut self, name: &str, step: &Step) -> Result<()> {
        let request = fill(&step.arguments(), &self.variables)?;
        let deadline = Instant::now() + step.within.map_or(BOUND, Duration::from_millis);
        loop {
            let response = by_name::call(&self.direct, name, &request).await;
            let response = response.map_err(|error| match error {
                by_name::CallError::InvalidRequest(reason) => Failed::new(reason),
                by_name::CallError::Failed(failure) => Failed::new(errors::failure(&failure)),
            });
            let Some(eventually) = &step.eventually else {
                return match (response, &step.ok, &step.error) {
                    (Ok(response), Some(pattern), _) => {
                        let variables = &mut self.variables;
                        match_value(pattern, Some(&response), Kind::Message, variables)
                            .map_err(|failed| failed.with(format_args!("the response: {response}")))
                    }
                    (Ok(response), ..) => {
                        Err(Failed::new(format!("unexpected response {response}")))
                    }
                    (Err(_), _, Some(_)) => Ok(()),
                    (Err(failed), ..) => Err(failed),
                };
            };
            let variables = &mut self.variables;
            let response = response?;
            match match_value(eventually, Some(&response), Kind::Message, variables) {
                Ok(()) => return Ok(()),
                Err(failed) if Instant::now() > deadline => {
                    return Err(failed.with(format_args!("the last response: {response}")));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn deployment(&mut self) -> Result<&mut Deployment> {
        match &mut self.backend {
            Backend::Deployment(deployment) => Ok(deployment),
            _ => Err(Failed::new("this step requires a deployment")),
        }
    }

    async fn await_proxy_errors(&mut self, pattern: &Value, step: &Step) -> Result<()> {
        let deadline = Instant::now() + step.within.map_or(BOUND, Duration::from_millis);
        loop {
            let errors = json!(self.deployment()?.http2_proxy()?.errors());
            match match_value(pattern, Some(&errors), Kind::Driver, &mut self.variables) {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    async fn server(&mut self, action: ServerAction, replica: Option<usize>) -> Result<()> {
        let server = match &mut self.backend {
            Backend::Server(server) => server,
            Backend::Deployment(deployment) => &mut deployment.replica(replica)?.server,
            Backend::Stub(_) => return Err(Failed::new("this step requires a server, not a stub")),
        };
        match action {
            ServerAction::Kill => server.kill().await,
            ServerAction::Stop => server.stop().await,
            ServerAction::Start => server.start_again().await,
            ServerAction::Freeze => server.signal(Signal::SIGSTOP),
            ServerAction::Thaw => server.signal(Signal::SIGCONT),
            ServerAction::Restart => {
                server.stop().await?;
                server.start_again().await
            }
        }
    }

    async fn check_requests(&mut self, name: &str, step: &Step) -> Result<()> {
        let Backend::Stub(stub) = &self.backend else {
            return Err(Failed::new("this step requires a stub"));
        };
        let times = step.times.clone().unwrap_or_default();
        let deadline = Instant::now() + step.within.map_or(BOUND, Duration::from_millis);
        let requests = loop {
            let mut requests = stub.requests(name);
            if let Some(only) = &step.only {
                requests.retain(|request| {
                    match_value(only, Some(request), Kind::Message, &mut self.variables).is_ok()
                });
            }
            let count = json!(requests.len());
            match match_value(&times, Some(&count), Kind::Driver, &mut self.variables) {
                Ok(()) => break requests,
                Err(failed) if Instant::now() > deadline => {
                    return Err(failed.prefix("times").with(json!(requests)));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        let each = step.each.iter();
        for (pattern, requests) in
            each.flat_map(|each| requests.iter().map(move |requests| (each, requests)))
        {
            let matched = match_value(pattern, Some(requests), Kind::Message, &mut self.variables);
            matched.map_err(|failed| failed.with(format_args!("the request: {requests}")))?;
        }
        Ok(())
    }
}

fn unknown(name: &str) -> Failed {
    Failed::new(format!("unknown name {name}"))
}

fn describe(response: &Response) -> String {
    match &response.result {
        Ok(ok) => format!("ok {ok}"),
        Err(error) => format!("error {error}"),
    }
}
