//! Finding and resolving uncertain claims, as an operator does.

mod backlog;
mod bulk;
mod resolve;

use crate::support::answers::{claim_renewed, claimed, completed};
use crate::support::claims::HOUR;
use crate::support::requests::{claim, complete, millis, proto_duration, renew_claim};
use crate::support::service::{STORE_TIMEOUT, Service, store_timeout};
use crate::support::shell::{Desk, Ran, Shell};
use crate::support::{eventually, redis::RedisServer};
use claimlock::config::Settings;
use claimlock::rpc::proto::claim_response::Outcome;
use claimlock::rpc::proto::{ClaimRequest, LeaseOverPolicy, RenewClaimRequest};
use serde_json::Value;

/// The holder's name.
const HOLDER: &str = "a";

fn settings() -> Settings {
    store_timeout(STORE_TIMEOUT)
}

async fn start(settings: Settings) -> Desk {
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, settings).await;
    let shell = Shell::new(service.grpc);
    Desk {
        redis,
        service,
        shell,
    }
}

/// A MARK_UNCERTAIN claim whose lease ends at once.
fn doomed(key: &str) -> ClaimRequest {
    ClaimRequest {
        lease: millis(1),
        on_lease_over: LeaseOverPolicy::MarkUncertain.into(),
        ..claim(key, HOLDER)
    }
}

/// Runs `claimlock claims`, and asserts its exit code.
async fn claims(desk: &Desk, code: i32, line: &str) -> Ran {
    let ran = desk.shell.run(&format!("claims {line}"), &[]).await;
    assert_eq!(ran.code, code, "{line}: {ran:?}");
    ran
}

/// Waits for a claim's lease to end, and returns what an operator reads.
async fn read_ended(desk: &Desk, key: &str) -> Value {
    eventually("the lease to end", async || {
        let claim = claims(desk, 0, &format!("get {key} -o json")).await.json();
        claim.get("leaseEndedAt").is_some().then_some(claim)
    })
    .await
}

async fn make_uncertain(desk: &Desk, key: &str) -> Value {
    claimed(desk.service.coordination().await.claim(doomed(key)).await);
    read_ended(desk, key).await
}

async fn holder_renews(desk: &Desk, key: &str, is_brief: bool) {
    let lease = if is_brief {
        millis(1)
    } else {
        proto_duration(HOUR)
    };
    let request = RenewClaimRequest {
        lease,
        ..renew_claim(key, HOLDER)
    };
    claim_renewed(desk.service.coordination().await.renew_claim(request).await);
}

async fn holder_completes(desk: &Desk, key: &str) {
    let request = complete(key, HOLDER, b"charged");
    completed(desk.service.coordination().await.complete(request).await);
}

/// What a retry gets: `claimed`, `uncertain`, or the status and body of a replay.
async fn retry(desk: &Desk, key: &str) -> String {
    let response = desk
        .service
        .coordination()
        .await
        .claim(claim(key, "retry"))
        .await;
    match response.unwrap().into_inner().outcome.unwrap() {
        Outcome::Claimed(_) => "claimed".to_owned(),
        Outcome::Uncertain(_) => "uncertain".to_owned(),
        Outcome::Replay(replay) => {
            let response = replay.response.unwrap_or_default();
            format!(
                "{} {}",
                response.status,
                String::from_utf8_lossy(&response.body)
            )
        }
        other => panic!("{other:?}"),
    }
}

/// One field of every JSON line, sorted.
fn column(ran: &Ran, field: &str) -> Vec<String> {
    let value = |line| {
        serde_json::from_str::<Value>(line).unwrap()[field]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let mut values = Vec::from_iter(ran.stdout.lines().map(value));
    values.sort();
    values
}
