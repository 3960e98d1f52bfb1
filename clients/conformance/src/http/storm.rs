//! Concurrent duplicates, of which exactly one may run.

use super::case::{Duplicate, Expect, Send, StartStorm, Storm};
use super::expect::Earlier;
use super::failed;
use super::run::{BOUND, Run};
use super::wire::{End, Ended, Exchange};
use crate::failed::Result;

/// The name of the response that the duplicates are compared with.
const FRESH: &str = "the original";

/// Sends the requests and checks their responses.
pub(super) async fn storm(run: &Run<'_>, storm: &Storm) -> Result<()> {
    let exchanges = send(run, storm.count, &storm.to)?;
    let ended = all(exchanges).await;
    let is_fresh = |ended: &Ended| match &ended.end {
        End::Complete(response) => {
            response.header("Idempotency-Replayed").is_none() && response.status == 201
        }
        End::Broken(_) => false,
    };
    let (fresh, others): (Vec<_>, Vec<_>) = ended.into_iter().partition(is_fresh);
    let [fresh] = fresh.as_slice() else {
        return Err(failed!("{} requests ran the handler", fresh.len()));
    };
    let End::Complete(response) = &fresh.end else {
        return Err(failed!("the response is truncated"));
    };
    let earlier = Earlier::from([(FRESH.to_owned(), response.clone())]);
    for ended in &others {
        let results = storm.others.iter().map(|other| {
            let expect = match other {
                Duplicate::InFlight => Expect {
                    problem: Some("in-flight".to_owned()),
                    ..Expect::default()
                },
                Duplicate::Replay => Expect {
                    replay: Some(FRESH.to_owned()),
                    ..Expect::default()
                },
            };
            expect.check(ended, &earlier, run.names)
        });
        let errors: Option<Vec<_>> = results.map(Result::err).collect();
        if let Some(error) = errors.and_then(|mut errors| errors.pop()) {
            return Err(error.prefix(format_args!("a response is none of {:?}", storm.others)));
        }
    }
    Ok(())
}

/// Sends the requests in the background.
pub(super) fn start(run: &mut Run<'_>, storm: &StartStorm) -> Result<()> {
    let exchanges = send(run, storm.count, &storm.to)?;
    run.storms.insert(storm.r#as.clone(), exchanges);
    Ok(())
}

/// Waits for a background storm, whose responses must all match.
pub(super) async fn end(run: &mut Run<'_>, name: &str, expect: &Expect) -> Result<()> {
    let exchanges = run.storms.remove(name);
    let exchanges = exchanges.ok_or_else(|| failed!("there is no storm {name:?}"))?;
    for ended in all(exchanges).await {
        expect.check(&ended, &run.earlier, run.names)?;
    }
    Ok(())
}

fn send(run: &Run<'_>, count: usize, to: &str) -> Result<Vec<Exchange>> {
    let request = Send {
        to: to.to_owned(),
        ..Send::default()
    };
    let addr = run.fixture.addr()?;
    let request = request.request(addr, run.names)?;
    Ok((0..count)
        .map(|_| Exchange::start(addr, request.clone()))
        .collect())
}

async fn all(exchanges: Vec<Exchange>) -> Vec<Ended> {
    let mut ended = Vec::new();
    for exchange in exchanges {
        ended.push(exchange.ends(BOUND).await);
    }
    ended
}
