//! Runs the steps of one case.

use super::case::{Answer, Case, DirectClaim, Each, Expect, Pending, Send, Step};
use super::direct::{self, Grant};
use super::expect::{Earlier, order_of, shown};
use super::failed;
use super::fixture::Fixture;
use super::orders::{fetch, fetch_body};
use super::text::Names;
use super::wire::{End, Ended, Exchange, send_sequentially};
use super::{conditions, storm};
use crate::failed::Result;
use crate::report::Verdict;
use std::collections::HashMap;
use std::time::Duration;

/// Longer than any call, wait or lease.
pub(super) const BOUND: Duration = Duration::from_secs(60);
/// The name under which `each` keeps a response, to compare its retry with.
const PREVIOUS: &str = "the previous response";

pub(super) struct Run<'a> {
    pub(super) fixture: &'a Fixture,
    pub(super) names: Names,
    pub(super) earlier: Earlier,
    pub(super) storms: HashMap<String, Vec<Exchange>>,
    background: HashMap<String, Exchange>,
    grants: HashMap<String, Grant>,
}

/// Stops at the first step that fails.
pub(super) async fn run(case: &Case, id: u64, fixture: &Fixture) -> Result<Verdict> {
    if let Some(flag) = &case.needs {
        let response = fetch(fixture.addr()?, "GET", &format!("/flags/{flag}")).await?;
        if response.status == 404 {
            return Ok(Verdict::NotSupported(format!("the flag {flag} is not set")));
        }
    }
    let logged = fixture.logged();
    let mut run = Run {
        fixture,
        names: Names { id, order: None },
        earlier: Earlier::new(),
        storms: HashMap::new(),
        background: HashMap::new(),
        grants: HashMap::new(),
    };
    for (number, step) in (1..).zip(&case.steps) {
        if let Err(error) = run.step(step).await {
            let mut error = error.prefix(format_args!("step {number}, {}", title(step)));
            for outcome in run.outcomes().await {
                error = error.with(outcome);
            }
            error = error.with("the server logged:").with(fixture.server.log());
            let log = fixture.log_since(logged);
            return Err(if log.is_empty() {
                error
            } else {
                error.with("the order service logged:").with(log)
            });
        }
    }
    Ok(Verdict::Passed)
}

fn title(step: &Step) -> String {
    match step {
        Step::Send(send) => format!("send {} {}", send.method, send.to),
        Step::Each(_) => "each".to_owned(),
        Step::Answer(answer) => format!("answer of {}", answer.of),
        Step::Pending(pending) => format!("pending {}", pending.of),
        Step::HangUp(hang_up) => format!("hang_up {}", hang_up.of),
        Step::Storm(_) => "storm".to_owned(),
        Step::StartStorm(_) => "start_storm".to_owned(),
        Step::EndStorm(_) => "end_storm".to_owned(),
        Step::Gate(gate) => format!("gate {gate}"),
        Step::Check(_) => "check".to_owned(),
        Step::Until(_) => "until".to_owned(),
        Step::Holds(_) => "holds".to_owned(),
        Step::Claim(_) => "claim".to_owned(),
        Step::Complete(_) => "complete".to_owned(),
        Step::Resolve(_) => "resolve".to_owned(),
        Step::LoseResponse(_) => "lose_response".to_owned(),
        Step::Network(network) => format!("network {network:?}"),
        Step::Orders(action) => format!("orders {action:?}"),
    }
}

impl Run<'_> {
    async fn step(&mut self, step: &Step) -> Result<()> {
        let (client, names) = (&self.fixture.client, self.names);
        match step {
            Step::Send(send) => self.send(send).await,
            Step::Each(each) => self.each(each).await,
            Step::Answer(answer) => self.answer(answer).await,
            Step::Pending(pending) => self.pending(pending).await,
            Step::HangUp(hang_up) => {
                self.take(&hang_up.of)?.hang_up(hang_up.reset).await;
                Ok(())
            }
            Step::Storm(storm) => storm::storm(self, storm).await,
            Step::StartStorm(storm) => storm::start(self, storm),
            Step::EndStorm(answer) => storm::end(self, &answer.of, &answer.expect).await,
            Step::Gate(gate) => {
                let path = format!("/gates/{}", names.own(gate)?);
                fetch_body(self.fixture.addr()?, "POST", &path, 204).await?;
                Ok(())
            }
            Step::Check(conditions) => conditions::once(self, conditions).await,
            Step::Until(conditions) => conditions::until(self, conditions).await,
            Step::Holds(holds) => conditions::holds(self, holds.r#for.0, &holds.claim).await,
            Step::Claim(claim) => self.claim(claim).await,
            Step::Complete(complete) => {
                let grant = self.grants.get(&complete.of);
                let grant = grant.ok_or_else(|| failed!("no claim is named {:?}", complete.of))?;
                direct::complete(client, grant, complete).await
            }
            Step::Resolve(resolution) => direct::resolve(client, resolution, names).await,
            Step::LoseResponse(named) => {
                direct::lose_response(&self.fixture.server.data(), named, names).await
            }
            Step::Network(network) => {
                self.fixture.proxy.set(*network).await;
                Ok(())
            }
            Step::Orders(action) => self.fixture.orders(*action).await,
        }
    }

    /// Sends a request, and checks its response unless it is in the background.
    pub(super) async fn send(&mut self, send: &Send) -> Result<()> {
        let addr = self.fixture.addr()?;
        let exchange = Exchange::start(addr, send.request(addr, self.names)?);
        if send.background {
            let name = send.r#as.clone();
            let name = name.ok_or_else(|| failed!("a request in the background has no name"))?;
            self.background.insert(name, exchange);
            return Ok(());
        }
        let ended = exchange.ends(BOUND).await;
        let expect = send.expect.as_ref();
        let expect = expect.ok_or_else(|| failed!("expect is missing"))?;
        self.check(expect, &ended, send.r#as.as_deref())
    }

    fn check(&mut self, expect: &Expect, ended: &Ended, name: Option<&str>) -> Result<()> {
        expect.check(ended, &self.earlier, self.names)?;
        if let End::Complete(response) = &ended.end {
            self.names.order = order_of(response).or(self.names.order);
            if let Some(name) = name {
                self.earlier.insert(name.to_owned(), response.clone());
            }
        }
        Ok(())
    }

    async fn each(&mut self, each: &Each) -> Result<()> {
        if each.one_connection {
            return self.each_sequentially(each).await;
        }
        for (number, request) in (1..).zip(&each.requests) {
            let mut request = request.clone();
            request.expect = request.expect.or_else(|| each.expect.clone());
            request.r#as = Some(PREVIOUS.to_owned());
            let sent = self.send(&request).await;
            sent.map_err(|error| error.prefix(format_args!("request {number}")))?;
            if each.and_again {
                request.expect = Some(Expect {
                    replay: request.r#as.take(),
                    ..Expect::default()
                });
                let sent = self.send(&request).await;
                sent.map_err(|error| error.prefix(format_args!("request {number} again")))?;
            }
        }
        Ok(())
    }

    async fn each_sequentially(&mut self, each: &Each) -> Result<()> {
        let addr = self.fixture.addr()?;
        let mut requests = Vec::new();
        for request in &each.requests {
            let mut request = request.clone();
            request.keeps_connection = true;
            requests.push(request.request(addr, self.names)?);
        }
        let ended = tokio::time::timeout(BOUND, send_sequentially(addr, requests)).await;
        let ended = ended.map_err(|_| failed!("no responses within {BOUND:?}"))?;
        for (number, (request, ended)) in (1..).zip(each.requests.iter().zip(ended)) {
            let expect = request.expect.as_ref().or(each.expect.as_ref());
            let expect = expect.ok_or_else(|| failed!("expect is missing"))?;
            let checked = self.check(expect, &ended, request.r#as.as_deref());
            checked.map_err(|error| error.prefix(format_args!("request {number}")))?;
        }
        Ok(())
    }

    async fn answer(&mut self, answer: &Answer) -> Result<()> {
        let ended = self.take(&answer.of)?.ends(BOUND).await;
        self.check(&answer.expect, &ended, Some(&answer.of))
    }

    async fn pending(&mut self, pending: &Pending) -> Result<()> {
        // A round trip lets any response that was already sent arrive.
        fetch_body(self.fixture.addr()?, "GET", "/live", 204).await?;
        let exchange = self.background(&pending.of)?;
        let received = exchange.received();
        if exchange.has_ended() || (received > 0 && !pending.body) {
            return Err(failed!("{received} bytes of its response have arrived"));
        }
        Ok(())
    }

    async fn claim(&mut self, spec: &DirectClaim) -> Result<()> {
        let claimed = direct::claim(&self.fixture.client, spec, self.names).await?;
        if claimed.outcome != spec.expect {
            return Err(failed!("{:?}, not {:?}", claimed.outcome, spec.expect));
        }
        if spec.taken_over.is_some() && claimed.taken_over != spec.taken_over {
            return Err(failed!("taken over: {:?}", claimed.taken_over));
        }
        if let Some(expect) = &spec.response {
            let response = claimed.response;
            let response = response.ok_or_else(|| failed!("no response is stored"))?;
            let order = order_of(&response).or(self.names.order);
            let names = Names {
                order,
                ..self.names
            };
            expect.check_response(&response, &self.earlier, names)?;
        }
        if let (Some(name), Some(grant)) = (&spec.r#as, claimed.grant) {
            self.grants.insert(name.clone(), grant);
        }
        Ok(())
    }

    pub(super) fn background(&self, name: &str) -> Result<&Exchange> {
        let exchange = self.background.get(name);
        exchange.ok_or_else(|| failed!("no request {name:?} is in the background"))
    }

    /// Whether there are background requests, and all have ended.
    pub(super) fn have_ended(&self) -> bool {
        !self.background.is_empty() && self.background.values().all(Exchange::has_ended)
    }

    /// Describes the background requests that have ended, for a failure report.
    async fn outcomes(&mut self) -> Vec<String> {
        let mut outcomes = Vec::new();
        for (name, exchange) in self
            .background
            .drain()
            .filter(|(_, exchange)| exchange.has_ended())
        {
            let end = match exchange.ends(BOUND).await.end {
                End::Complete(response) => shown(&response),
                End::Broken(why) => why,
            };
            outcomes.push(format!("{name} got: {end}"));
        }
        outcomes
    }

    fn take(&mut self, name: &str) -> Result<Exchange> {
        let exchange = self.background.remove(name);
        exchange.ok_or_else(|| failed!("no request {name:?} is in the background"))
    }
}
