//! Where a case is played: a service, a network in front of it, a client's driver on that, and a client past it.

use super::cases::{Case, OfDriver, OfService, Step};
use super::deployment::Deployment;
use super::driver::{Answer, Driver};
use super::stub::StandIn;
use super::values::{Kind, Variables, fill, match_value};
use super::{bad_tokens, by_name, errors};
use crate::failed::{Doing as _, Failed, Result};
use crate::proxy::{Proxy, Upstream};
use crate::report::Verdict;
use crate::server::Service;
use claimlock_client::Client;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio_util::task::AbortOnDropHandle;

/// How long an answer may take where the case does not say: it is bound to come, on a loaded machine too.
const BOUND: Duration = Duration::from_secs(60);
/// How long a driver may take to start.
const STARTS_WITHIN: Duration = Duration::from_secs(20);
/// A command that no driver has, and each answers: with UNSUPPORTED.
const READY: &str = "ready";
const BETWEEN_LOOKS: Duration = Duration::from_millis(40);

/// What is played on all stages.
#[derive(Debug, Clone)]
pub struct Troupe {
    /// The service's program.
    pub service: PathBuf,
    /// What starts the driver.
    pub driver: Vec<String>,
    /// Whether that is to send its calls over one stream.
    pub pipeline: bool,
}

struct Stage {
    driver: Driver,
    second_caller: Option<AbortOnDropHandle<()>>,
    /// `None` for a deployment, which has its own front.
    proxy: Option<Proxy>,
    behind: Behind,
    direct: Client,
    variables: Variables,
    started: BTreeMap<String, Started>,
    marks: BTreeMap<String, Instant>,
    heard: Vec<usize>,
    _folder: TempDir,
}

/// What is behind the network.
enum Behind {
    Service(Box<Service>),
    StandIn(StandIn),
    Deployment(Box<Deployment>),
}

/// A command that is not answered yet.
#[derive(Debug, Clone)]
struct Started {
    id: u64,
    kind: Kind,
    at: Instant,
}

/// Why a case ended early.
enum Ended {
    Failed(Failed),
    NotSupported(String),
}

impl From<Failed> for Ended {
    fn from(failed: Failed) -> Self {
        Self::Failed(failed)
    }
}

/// Plays a case.
pub async fn play(troupe: &Troupe, case: &Case) -> Verdict {
    let mut stage = match Stage::start(troupe, case).await {
        Ok(stage) => stage,
        Err(failed) => return Verdict::Failed(failed),
    };
    for (number, step) in case.steps.iter().enumerate() {
        match stage.step(step, case).await {
            Ok(()) => {}
            Err(Ended::NotSupported(why)) => return Verdict::NotSupported(why),
            Err(Ended::Failed(failed)) => {
                let title = format!("step {}, {}", number + 1, step.title());
                let failed = failed.of(title).with(stage.driver.log());
                return Verdict::Failed(match &stage.behind {
                    Behind::Deployment(deployment) => failed.with(deployment.logs()),
                    _ => failed,
                });
            }
        }
    }
    match stage.driver.fault() {
        Some(fault) => Verdict::Failed(fault),
        None => Verdict::Passed,
    }
}

impl Stage {
    async fn start(troupe: &Troupe, case: &Case) -> Result<Self> {
        let folder = TempDir::new().doing("cannot make a temporary folder")?;
        let behind = match (&case.stand_in, &case.deployment) {
            (Some(answers), _) => Behind::StandIn(StandIn::start(answers).await?),
            (_, Some(spec)) => {
                let deployment = Deployment::start(&troupe.service, spec, folder.path()).await?;
                Behind::Deployment(Box::new(deployment))
            }
            _ => Behind::Service(Box::new(Service::start(&troupe.service, &[]).await?)),
        };
        let address = match &behind {
            Behind::Service(service) => service.grpc(),
            Behind::StandIn(stand_in) => stand_in.address(),
            Behind::Deployment(deployment) => deployment.direct_addr(),
        };
        let direct = Client::connect_lazily(format!("http://{address}")).doing("no client")?;
        let (proxy, mut variables) = if let Behind::Deployment(deployment) = &behind {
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
        if troupe.pipeline {
            variables.insert("CLAIMLOCK_PIPELINE".to_owned(), "1".to_owned());
        }
        variables.extend(case.env.clone());
        let mut driver = Driver::start(&troupe.driver, &variables, &folder.path().join("log"))?;
        // A runtime may take seconds to start, which are no answer's: it answers any command, once it is up.
        let up = async {
            let ready = driver.tell(READY, json!({})).await?;
            driver.answer(ready, STARTS_WITHIN).await
        };
        if let Err(failed) = up.await {
            // It may be about to say why.
            let _ = driver.ends(Duration::from_secs(1)).await;
            return Err(failed.of("the driver does not start").with(driver.log()));
        }
        Ok(Self {
            driver,
            second_caller: None,
            proxy,
            behind,
            direct,
            variables: Variables::new(),
            started: BTreeMap::new(),
            marks: BTreeMap::new(),
            heard: Vec::new(),
            _folder: folder,
        })
    }

    async fn step(&mut self, step: &Step, case: &Case) -> std::result::Result<(), Ended> {
        let begun = Instant::now();
        if let Some(name) = &step.r#do {
            let arguments = fill(&step.arguments(), &self.variables)?;
            let started = Started {
                kind: if name == "call" {
                    Kind::Message
                } else {
                    Kind::Own
                },
                at: begun,
                id: self.tell(name, arguments).await?,
            };
            match &step.started {
                Some(name) => {
                    self.started.insert(name.clone(), started);
                }
                None => self.is_answered(step, case, &started).await?,
            }
        } else if let Some(name) = &step.r#await {
            let started = self.started.remove(name);
            let mut started = started.ok_or_else(|| unknown(name))?;
            started.at = begun;
            self.is_answered(step, case, &started).await?;
        } else if let Some(name) = &step.pending {
            let started = self.started.get(name).ok_or_else(|| unknown(name))?;
            if let Some(answer) = self.driver.answer_so_far(started.id)? {
                return Err(Failed::new(format!("it is answered: {}", said(&answer))).into());
            }
        } else if let Some(name) = &step.direct {
            self.direct(name, step).await?;
        } else if let Some(pattern) = &step.event {
            let within = step.within.map_or(BOUND, Duration::from_millis);
            let wanted = |event: &Value| {
                let variables = &mut self.variables.clone();
                match_value(pattern, Some(event), Kind::Own, variables).is_ok()
            };
            let found = self.driver.event(&self.heard, within, wanted).await;
            let (number, event) = found.map_err(|failed| {
                failed.with(format_args!(
                    "events so far: {}",
                    json!(self.driver.events())
                ))
            })?;
            self.heard.push(number);
            match_value(pattern, Some(&event), Kind::Own, &mut self.variables)?;
        } else if let Some(pattern) = &step.no_event {
            let events = self.driver.events();
            let mut events = events.iter();
            let is_like = |event: &&Value| {
                let variables = &mut self.variables.clone();
                match_value(pattern, Some(event), Kind::Own, variables).is_ok()
            };
            if let Some(event) = events.find(is_like) {
                return Err(Failed::new(format!("the driver has told {event}")).into());
            }
        } else if let Some(network) = step.network {
            let proxy = self.proxy.as_ref();
            let proxy = proxy.ok_or_else(|| Failed::new("a deployment has no network step"))?;
            proxy.set(network.into()).await;
        } else if let Some(what) = step.service {
            self.service(what, step.replica).await?;
        } else if let Some(replicas) = &step.route {
            self.deployment()?.route(replicas).await?;
        } else if let Some(network) = step.redis {
            let replica = self.deployment()?.replica(step.replica)?;
            replica.redis.set(network.into()).await;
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
            self.marks.insert(name.clone(), begun);
        } else if let Some(name) = &step.asked {
            self.was_asked(name, step).await?;
        } else if let Some(what) = step.driver {
            match what {
                OfDriver::Kill => self.driver.kill(),
                OfDriver::Eof => self.driver.close(),
            }
        } else if let Some(code) = step.exits {
            let within = step.within.map_or(BOUND, Duration::from_millis);
            let ended = self.driver.ends(within).await?;
            if ended != Some(code) {
                let ended = ended.map_or("by a signal".to_owned(), |code| format!("with {code}"));
                return Err(Failed::new(format!("it ends {ended}")).into());
            }
        }
        Ok(())
    }

    async fn tell(&mut self, name: &str, mut arguments: Value) -> Result<u64> {
        // Cases know commands by name, drivers by number.
        if name == "cancel" {
            let call = arguments["call"].as_str().unwrap_or_default().to_owned();
            let started = self.started.get(&call).ok_or_else(|| unknown(&call))?;
            arguments["call"] = json!(started.id);
        }
        self.driver.tell(name, arguments).await
    }

    async fn is_answered(
        &mut self,
        step: &Step,
        case: &Case,
        started: &Started,
    ) -> std::result::Result<(), Ended> {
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
        let answer = self.driver.answer(started.id, bound).await?;
        if let Some(needed) = &case.needs
            && matches!(&answer.result, Err(error) if error["kind"] == "UNSUPPORTED")
        {
            return Err(Ended::NotSupported(format!("the client has no {needed}")));
        }
        let matched = match (&answer.result, &step.ok, &step.error) {
            (Ok(ok), Some(pattern), _) => {
                match_value(pattern, Some(ok), started.kind, &mut self.variables)
            }
            (Err(error), _, Some(pattern)) => {
                match_value(pattern, Some(error), Kind::Own, &mut self.variables)
            }
            _ => Err(Failed::new("that was not expected")),
        };
        matched.map_err(|failed| failed.with(format_args!("the answer: {}", said(&answer))))?;
        let took = answer.at.saturating_duration_since(since).as_millis();
        if step
            .not_before
            .is_some_and(|least| took < u128::from(least))
        {
            let early = format!(
                "it is answered too early, after {took} ms: {}",
                said(&answer)
            );
            return Err(Failed::new(early).into());
        }
        Ok(())
    }

    async fn direct(&mut self, name: &str, step: &Step) -> Result<()> {
        let request = fill(&step.arguments(), &self.variables)?;
        let give_up = Instant::now() + step.within.map_or(BOUND, Duration::from_millis);
        loop {
            let answer = by_name::call(&self.direct, name, &request).await;
            let answer = answer.map_err(|error| match error {
                by_name::NotAnswered::NoCall(why) => Failed::new(why),
                by_name::NotAnswered::Failed(failure) => Failed::new(errors::failure(&failure)),
            });
            let Some(eventually) = &step.eventually else {
                return match (answer, &step.ok, &step.error) {
                    (Ok(answer), Some(pattern), _) => {
                        let variables = &mut self.variables;
                        match_value(pattern, Some(&answer), Kind::Message, variables)
                            .map_err(|failed| failed.with(format_args!("the answer: {answer}")))
                    }
                    (Ok(answer), ..) => Err(Failed::new(format!("it is answered {answer}"))),
                    (Err(_), _, Some(_)) => Ok(()),
                    (Err(failed), ..) => Err(failed),
                };
            };
            let variables = &mut self.variables;
            let answer = answer?;
            match match_value(eventually, Some(&answer), Kind::Message, variables) {
                Ok(()) => return Ok(()),
                Err(failed) if Instant::now() > give_up => {
                    return Err(failed.with(format_args!("the last answer: {answer}")));
                }
                Err(_) => tokio::time::sleep(BETWEEN_LOOKS).await,
            }
        }
    }

    fn deployment(&mut self) -> Result<&mut Deployment> {
        match &mut self.behind {
            Behind::Deployment(deployment) => Ok(deployment),
            _ => Err(Failed::new("this step requires a deployment")),
        }
    }

    async fn await_proxy_errors(&mut self, pattern: &Value, step: &Step) -> Result<()> {
        let give_up = Instant::now() + step.within.map_or(BOUND, Duration::from_millis);
        loop {
            let errors = json!(self.deployment()?.http2_proxy()?.errors());
            match match_value(pattern, Some(&errors), Kind::Own, &mut self.variables) {
                Err(_) if Instant::now() < give_up => tokio::time::sleep(BETWEEN_LOOKS).await,
                result => return result,
            }
        }
    }

    async fn service(&mut self, what: OfService, replica: Option<usize>) -> Result<()> {
        let service = match &mut self.behind {
            Behind::Service(service) => service,
            Behind::Deployment(deployment) => &mut deployment.replica(replica)?.service,
            Behind::StandIn(_) => return Err(Failed::new("there is a stand-in, and no service")),
        };
        match what {
            OfService::Kill => service.kill().await,
            OfService::Stop => service.stop().await,
            OfService::Start => service.start_again().await,
            OfService::Freeze => service.signal(Signal::SIGSTOP),
            OfService::Thaw => service.signal(Signal::SIGCONT),
            OfService::Restart => {
                service.stop().await?;
                service.start_again().await
            }
        }
    }

    async fn was_asked(&mut self, name: &str, step: &Step) -> Result<()> {
        let Behind::StandIn(stand_in) = &self.behind else {
            return Err(Failed::new("there is a service, and no stand-in"));
        };
        let times = step.times.clone().unwrap_or_default();
        let give_up = Instant::now() + step.within.map_or(BOUND, Duration::from_millis);
        let asked = loop {
            let asked = stand_in.asked(name);
            let count = json!(asked.len());
            match match_value(&times, Some(&count), Kind::Own, &mut self.variables) {
                Ok(()) => break asked,
                Err(failed) if Instant::now() > give_up => {
                    return Err(failed.of("times").with(json!(asked)));
                }
                Err(_) => tokio::time::sleep(BETWEEN_LOOKS).await,
            }
        };
        let each = step.each.iter();
        for (pattern, asked) in each.flat_map(|each| asked.iter().map(move |asked| (each, asked))) {
            let matched = match_value(pattern, Some(asked), Kind::Message, &mut self.variables);
            matched.map_err(|failed| failed.with(format_args!("it was asked {asked}")))?;
        }
        Ok(())
    }
}

fn unknown(name: &str) -> Failed {
    Failed::new(format!("nothing is known as {name}"))
}

fn said(answer: &Answer) -> String {
    match &answer.result {
        Ok(ok) => format!("ok {ok}"),
        Err(error) => format!("error {error}"),
    }
}
