//! Random claim calls, including expiry, operator resolutions and loss of the record.

mod key;
mod record;

use super::{History, Run, Workload, duration, round_up, run, some_token, sometimes};
use crate::support::requests::{abandon, claim, complete, renew_claim, token};
use crate::support::{Backend, Outcome, behaviour, postgres};
use bytes::Bytes;
use claimlock_client::proto::claim_request::Request;
use claimlock_client::proto::resolve_claim_request::Resolution;
use claimlock_client::proto::*;
use rand::RngExt;
use rand::rngs::SmallRng;

#[rustfmt::skip]
const KINDS: &[&str] = &[
    "Claimed", "InFlight", "Replay", "Mismatch", "Uncertain", "Renewed", "Completed", "Abandoned",
    "Lost(NotFound)", "Lost(TakenOver)", "Lost(Released)", "Lost(Completed)",
];

#[behaviour(claims)]
async fn random_calls(backend: Backend) {
    run::<Claims>(backend, 50, KINDS).await;
}

#[behaviour(claims)]
async fn stress_random_calls(backend: Backend) {
    run::<Claims>(backend, 600, KINDS).await;
}

struct Claims {
    name: String,
    model: key::Key,
    latest_holder: String,
}

impl Workload for Claims {
    fn new(name: String) -> Self {
        Self {
            name,
            model: key::Key::default(),
            latest_holder: String::new(),
        }
    }

    async fn step(&mut self, run: &Run, random: &mut SmallRng, history: &mut History) {
        self.model.now = run.now;
        let caller = some_token(random, &self.latest_holder);
        match random.random_range(0..56) {
            0..20 => {
                let caller = some_token(random, "");
                let request = random_claim(claim(&self.name, &caller), random);
                history.record(run.now, &request);
                let actual = run.call(request.clone(), random).await;
                let mut grant = Claimed::default();
                if let Ok(Outcome::Claimed(claimed)) = &actual {
                    (grant, self.latest_holder) = (claimed.clone(), caller);
                }
                history.check(&actual, &Ok(self.model.claim(&request, grant)));
            }
            20..28 => {
                let request = RenewClaimRequest {
                    lease: sometimes(random, |r| duration(r.random_range(1..=2))).flatten(),
                    checkpoint: sometimes(random, |r| vec![7; r.random_range(0..4)].into()),
                    checkpoint_sequence: random.random_range(0..4),
                    ..renew_claim(&self.name, &caller)
                };
                history.record(run.now, &request);
                let expected = Ok(self.model.renew(&request));
                history.check(&run.call(request, random).await, &expected);
            }
            28..38 => {
                let request = CompleteRequest {
                    response: random.random_ratio(5, 6).then(|| random_response(random)),
                    retention: sometimes(random, |r| duration(r.random_range(4..=6))).flatten(),
                    response_retention: sometimes(random, |r| duration(r.random_range(1..=3)))
                        .flatten(),
                    receipt: self.random_receipt(&caller, random),
                    ..complete(&self.name, &caller, b"")
                };
                history.record(run.now, &request);
                let expected = self.model.complete(&request);
                history.check(&run.call(request, random).await, &expected);
            }
            38..48 => {
                let request = AbandonRequest {
                    effect: random.random_range(0..3),
                    keep_checkpoint: random.random(),
                    reason: format!("reason {caller}"),
                    ..abandon(&self.name, &caller, AbandonEffect::None)
                };
                history.record(run.now, &request);
                let expected = Ok(self.model.abandon(&request));
                history.check(&run.call(request, random).await, &expected);
            }
            48..52 => self.get(run, history).await,
            52..54 => self.resolve(run, random, history).await,
            _ => self.lose(run, history).await,
        }
    }
}

impl Claims {
    /// None, one of the caller's, anybody's, or garbage.
    fn random_receipt(&self, caller: &str, random: &mut SmallRng) -> Bytes {
        let mut all = self.model.receipts.iter();
        let receipt = match random.random_range(0..16) {
            0..5 => all.rfind(|(_, record)| record.token == Some(token(caller))),
            5 => all.find(|(_, record)| record.token == Some(token(caller))),
            6 => all.next_back(),
            7 => return "not a receipt".into(),
            _ => None,
        };
        receipt.map_or_else(Bytes::new, |(receipt, _)| receipt.clone())
    }

    async fn get(&mut self, run: &Run, history: &mut History) {
        history.record(run.now, &"GetClaim");
        let mut actual = run.fixture.get_claim(&self.name).await;
        if let Some(info) = &mut actual {
            round_up(&mut info.lease_left);
            round_up(&mut info.retention_left);
            run.round_down(&mut info.claimed_at);
            run.round_down(&mut info.completed_at);
        }
        let record = self.model.current();
        let expected = record.map(|r| r.info(actual.clone().unwrap_or_default(), run.now));
        history.check(&actual, &expected);
    }

    async fn resolve(&mut self, run: &Run, random: &mut SmallRng, history: &mut History) {
        let mut fences = self.model.receipts.iter().map(|(_, record)| record.fence);
        let grants_ago = usize::from(random.random_ratio(1, 6));
        let fence = fences.nth_back(grants_ago).unwrap_or(1);
        let resolution = match random.random_range(0..3) {
            0 => Resolution::Complete(random_response(random)),
            1 => Resolution::Forget(Forget {}),
            _ => Resolution::EraseResponse(EraseResponse {}),
        };
        history.record(run.now, &(fence, &resolution));
        let expected = self.model.resolve(fence, &resolution);
        let response = run.fixture.resolve(&self.name, fence, resolution).await;
        history.check(&response.resolved, &expected);
    }

    async fn lose(&mut self, run: &Run, history: &mut History) {
        history.record(run.now, &"data loss");
        let redis = &run.fixture.redis;
        for key in redis.list(&format!("KEYS cl:c:*/{}}}*", self.name)).await {
            redis.delete(&key).await;
        }
        if let Some(url) = &run.fixture.ledger_url {
            let ledger = postgres::connect(url).await.unwrap();
            let delete = "DELETE FROM claimlock.claims WHERE key = $1";
            ledger.execute(delete, &[&self.name]).await.unwrap();
        }
        self.model.lose();
    }
}

/// Mostly the same request, so that few calls end in a mismatch.
fn random_claim(mut request: ClaimRequest, random: &mut SmallRng) -> ClaimRequest {
    request.request = match random.random_range(0..40) {
        0 => None,
        1 => Some(Request::Body("amount=100".into())),
        2 => Some(Request::Fingerprint(vec![7; 32].into())),
        3..20 => Some(Request::JsonBody(r#"{"amount":1e2,"fee":1}"#.into())),
        _ => Some(Request::JsonBody(r#" { "fee": 1, "amount": 100 }"#.into())),
    };
    if random.random_ratio(1, 30) {
        request.operation = "POST /v1/refunds".to_owned();
    }
    ClaimRequest {
        lease: duration(random.random_range(1..=2)),
        retention: duration(random.random_range(4..=6)),
        on_lease_over: random.random_range(0..3),
        ..request
    }
}

/// Mostly the same, so that retries match. Two differ only in header order, and one is empty.
fn random_response(random: &mut SmallRng) -> StoredResponse {
    let header = |name: &str| Header {
        name: name.to_owned(),
        value: Bytes::from_static(b"\xff\x00"),
    };
    let (status, headers, size) = match random.random_range(0..8) {
        0 => (0, vec![], 0),
        1 => (201, vec![header("b"), header("a")], 3),
        2 => (200, vec![], 700),
        _ => (201, vec![header("a"), header("b")], 3),
    };
    let body = vec![b'x'; size].into();
    StoredResponse {
        status,
        headers,
        body,
    }
}
