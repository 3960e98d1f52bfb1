//! Runs a case, step by step.

use super::case::{Answer, Case, DirectClaim, Each, Expect, Pending, Send, Step};
use super::direct::{self, Grant};
use super::expect::{Earlier, order_of, shown};
use super::failed;
use super::fixture::World;
use super::orders::ask_for;
use super::text::Names;
use super::wire::{End, Ended, Exchange, in_turn};
use super::{conditions, storm};
use crate::failed::Result;
use std::collections::HashMap;
use std::time::Duration;

/// How long a response may take: longer than any call, wait and lease.
pub(super) const BOUND: Duration = Duration::from_secs(60);
/// What a response is called that is compared with its repeat at once.
const JUST_NOW: &str = "the one just before";

/// A case under way.
pub(super) struct Run<'a> {
    pub(super) world: &'a World,
    pub(super) names: Names,
    pub(super) earlier: Earlier,
    pub(super) storms: HashMap<String, Vec<Exchange>>,
    going: HashMap<String, Exchange>,
    grants: HashMap<String, Grant>,
}

/// Runs all its steps, or up to the first that fails.
pub(super) async fn run(case: &Case, id: u64, world: &World) -> Result<()> {
    let logged = world.logged();
    let mut run = Run {
        world,
        names: Names { id, order: None },
        earlier: Earlier::new(),
        storms: HashMap::new(),
        going: HashMap::new(),
        grants: HashMap::new(),
    };
    for (number, step) in (1..).zip(&case.steps) {
        if let Err(wrong) = run.step(step).await {
            let mut wrong = wrong.of(format_args!("step {number}, {}", title(step)));
            for told in run.told().await {
                wrong = wrong.with(told);
            }
            let log = world.log_since(logged);
            return Err(if log.is_empty() {
                wrong
            } else {
                wrong.with("the order service logged meanwhile:").with(log)
            });
        }
    }
    Ok(())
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
        Step::Orders(life) => format!("orders {life:?}"),
    }
}

impl Run<'_> {
    async fn step(&mut self, step: &Step) -> Result<()> {
        let (client, names) = (&self.world.client, self.names);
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
                ask_for(self.world.at()?, "POST", &path, 204).await?;
                Ok(())
            }
            Step::Check(look) => conditions::once(self, look).await,
            Step::Until(look) => conditions::until(self, look).await,
            Step::Holds(holds) => conditions::holds(self, holds.r#for.0, &holds.claim).await,
            Step::Claim(claim) => self.claim(claim).await,
            Step::Complete(complete) => {
                let grant = self.grants.get(&complete.of);
                let grant = grant.ok_or_else(|| failed!("no claim is called {:?}", complete.of))?;
                direct::complete(client, grant, complete).await
            }
            Step::Resolve(resolution) => direct::resolve(client, resolution, names).await,
            Step::LoseResponse(named) => {
                direct::lose_response(&self.world.service.data(), named, names).await
            }
            Step::Network(network) => {
                self.world.network(*network).await;
                Ok(())
            }
            Step::Orders(life) => self.world.orders(*life).await,
        }
    }

    /// Sends a request, and checks its response unless that is left for later.
    pub(super) async fn send(&mut self, send: &Send) -> Result<()> {
        let at = self.world.at()?;
        let exchange = Exchange::start(at, send.request(at, self.names)?);
        if send.background {
            let name = send.r#as.clone();
            let name = name.ok_or_else(|| failed!("a request in the background has no name"))?;
            self.going.insert(name, exchange);
            return Ok(());
        }
        let ended = exchange.ends(BOUND).await;
        let expect = send.expect.as_ref();
        let expect = expect.ok_or_else(|| failed!("it does not say what to expect"))?;
        self.check(expect, &ended, send.r#as.as_deref())
    }

    fn check(&mut self, expect: &Expect, ended: &Ended, name: Option<&str>) -> Result<()> {
        expect.check(ended, &self.earlier, self.names)?;
        if let End::Whole(response) = &ended.end {
            self.names.order = order_of(response).or(self.names.order);
            if let Some(name) = name {
                self.earlier.insert(name.to_owned(), response.clone());
            }
        }
        Ok(())
    }

    async fn each(&mut self, each: &Each) -> Result<()> {
        if each.one_connection {
            return self.each_in_turn(each).await;
        }
        for (number, request) in (1..).zip(&each.requests) {
            let mut request = request.clone();
            request.expect = request.expect.or_else(|| each.expect.clone());
            request.r#as = Some(JUST_NOW.to_owned());
            let sent = self.send(&request).await;
            sent.map_err(|wrong| wrong.of(format_args!("request {number}")))?;
            if each.and_again {
                request.expect = Some(Expect {
                    replay: request.r#as.take(),
                    ..Expect::default()
                });
                let sent = self.send(&request).await;
                sent.map_err(|wrong| wrong.of(format_args!("request {number} again")))?;
            }
        }
        Ok(())
    }

    async fn each_in_turn(&mut self, each: &Each) -> Result<()> {
        let at = self.world.at()?;
        let mut requests = Vec::new();
        for request in &each.requests {
            let mut request = request.clone();
            request.keeps_connection = true;
            requests.push(request.request(at, self.names)?);
        }
        let ended = tokio::time::timeout(BOUND, in_turn(at, requests)).await;
        let ended = ended.map_err(|_| failed!("they are not answered within {BOUND:?}"))?;
        for (number, (request, ended)) in (1..).zip(each.requests.iter().zip(ended)) {
            let expect = request.expect.as_ref().or(each.expect.as_ref());
            let expect = expect.ok_or_else(|| failed!("it does not say what to expect"))?;
            let checked = self.check(expect, &ended, request.r#as.as_deref());
            checked.map_err(|wrong| wrong.of(format_args!("request {number}")))?;
        }
        Ok(())
    }

    async fn answer(&mut self, answer: &Answer) -> Result<()> {
        let ended = self.take(&answer.of)?.ends(BOUND).await;
        self.check(&answer.expect, &ended, Some(&answer.of))
    }

    async fn pending(&mut self, pending: &Pending) -> Result<()> {
        // What was on its way when this was asked is here when it is answered.
        ask_for(self.world.at()?, "GET", "/live", 204).await?;
        let exchange = self.going(&pending.of)?;
        let received = exchange.received();
        if exchange.has_ended() || (received > 0 && !pending.body) {
            return Err(failed!("{received} bytes of its response have come"));
        }
        Ok(())
    }

    async fn claim(&mut self, asked: &DirectClaim) -> Result<()> {
        let claimed = direct::claim(&self.world.client, asked, self.names).await?;
        if claimed.outcome != asked.expect {
            return Err(failed!("{:?}, not {:?}", claimed.outcome, asked.expect));
        }
        if asked.taken_over.is_some() && claimed.taken_over != asked.taken_over {
            return Err(failed!("taken over: {:?}", claimed.taken_over));
        }
        if let Some(expect) = &asked.response {
            let response = claimed.response;
            let response = response.ok_or_else(|| failed!("no response is stored"))?;
            let order = order_of(&response).or(self.names.order);
            let names = Names {
                order,
                ..self.names
            };
            expect.check_response(&response, &self.earlier, names)?;
        }
        if let (Some(name), Some(grant)) = (&asked.r#as, claimed.grant) {
            self.grants.insert(name.clone(), grant);
        }
        Ok(())
    }

    /// A request in the background.
    pub(super) fn going(&self, name: &str) -> Result<&Exchange> {
        let going = self.going.get(name);
        going.ok_or_else(|| failed!("no request {name:?} is in the background"))
    }

    /// There are requests in the background, and all of them have ended.
    pub(super) fn have_ended(&self) -> bool {
        !self.going.is_empty() && self.going.values().all(Exchange::has_ended)
    }

    /// What became of those in the background that have ended, where a case has failed.
    async fn told(&mut self) -> Vec<String> {
        let mut told = Vec::new();
        for (name, exchange) in self.going.drain().filter(|(_, going)| going.has_ended()) {
            let end = match exchange.ends(BOUND).await.end {
                End::Whole(response) => shown(&response),
                End::BrokenOff(why) => why,
            };
            told.push(format!("{name} got: {end}"));
        }
        told
    }

    fn take(&mut self, name: &str) -> Result<Exchange> {
        let going = self.going.remove(name);
        going.ok_or_else(|| failed!("no request {name:?} is in the background"))
    }
}
