//! What Redis knew before there was a ledger is in it from then on, whichever service has heard of it first.

use super::world::{ask, flush, on_ledger};
use crate::support::answers::{acquired, held, lock_renewed};
use crate::support::claims::{Answer, FIRST, Grant, HOUR, RETENTION, lasting, strict_claim};
use crate::support::eventually;
use crate::support::postgres::Database;
use crate::support::redis::RedisServer;
use crate::support::requests::{
    abandon, acquire, claim, complete, millis, renew_claim, renew_lock, response,
};
use crate::support::service::{Coordination, Service, patient};
use claimlock::rpc::proto::resolve_claim_request::Resolution;
use claimlock::rpc::proto::{
    AbandonEffect, AcquireLockRequest, ClaimRequest, CompleteRequest, Forget, LossReason,
    ResolveClaimRequest,
};
use futures_util::future::join_all;

/// More than are looked at in one page.
const MANY: usize = 250;
const FREE: usize = 40;

/// Leaves a claim in each state, and a lock. Returns how the claim that was forgotten could be completed all the same.
async fn before_there_is_a_ledger(service: &Service) -> CompleteRequest {
    let client = &service.coordination().await;
    let all = (0..MANY).map(async |number| {
        let key = format!("many-{number}");
        ask(client, claim(&key, "a")).await.expect_grant(FIRST);
        ask(client, complete(&key, "a", key.as_bytes())).await;
    });
    join_all(all).await;
    let free = (0..FREE).map(async |number| {
        let key = format!("free-{number}");
        ask(client, claim(&key, "a")).await.expect_grant(FIRST);
        ask(client, abandon(&key, "a", AbandonEffect::None)).await;
    });
    join_all(free).await;

    let long = ClaimRequest {
        lease: lasting(HOUR),
        ..claim("in flight", "a")
    };
    let in_flight = ask(client, long).await;
    assert!(matches!(in_flight, Answer::Claimed(_)), "{in_flight:?}");
    let given_up = ask(client, claim("given up", "a")).await;
    given_up.expect_grant(FIRST);
    let uncertain = ask(client, strict_claim("uncertain", "a")).await;
    uncertain.expect_grant(FIRST);
    for (key, effect) in [
        ("given up", AbandonEffect::None),
        ("uncertain", AbandonEffect::Unknown),
    ] {
        let abandoned = ask(client, abandon(key, "a", effect)).await;
        assert_eq!(abandoned, Answer::Abandoned);
    }

    let forgotten = ask(client, claim("forgotten", "a")).await;
    let forgotten = forgotten.expect_grant(FIRST);
    ask(client, abandon("forgotten", "a", AbandonEffect::Unknown)).await;
    let forget = ResolveClaimRequest {
        key: "forgotten".to_owned(),
        fencing_token: forgotten.fencing_token,
        reason: "a test".to_owned(),
        resolution: Some(Resolution::Forget(Forget {})),
        ..ResolveClaimRequest::default()
    };
    let resolved = service.admin().await.resolve_claim(forget).await;
    assert!(resolved.expect("it is answered").into_inner().resolved);
    let lock = AcquireLockRequest {
        lease: lasting(HOUR),
        ..acquire("lock", "a")
    };
    acquired(client.clone().acquire_lock(lock).await);
    CompleteRequest {
        receipt: forgotten.receipt,
        ..complete("forgotten", "a", b"late")
    }
}

async fn all_is_known(client: &Coordination, late: &CompleteRequest) {
    let many = (0..MANY).step_by(7).map(async |number| {
        let key = format!("many-{number}");
        let answer = ask(client, claim(&key, "b")).await;
        let Answer::Replay(replay) = answer else {
            panic!("{key}: {answer:?}");
        };
        assert_eq!(replay.response, Some(response(key.as_bytes())));
    });
    join_all(many).await;
    let in_flight = ask(client, claim("in flight", "b")).await;
    assert!(matches!(in_flight, Answer::InFlight(_)), "{in_flight:?}");
    let renewed = ask(client, renew_claim("in flight", "a")).await;
    assert!(matches!(renewed, Answer::Renewed(_)), "{renewed:?}");
    let given_up = ask(client, claim("given up", "a")).await;
    assert_eq!(given_up, Answer::Lost(LossReason::Released));
    let uncertain = ask(client, claim("uncertain", "b")).await;
    uncertain.expect_uncertain(1, "holder a", b"");
    let late = ask(client, late.clone()).await;
    assert_eq!(late, Answer::Lost(LossReason::Forced));
}

#[tokio::test]
async fn what_redis_knew_before_there_was_a_ledger_outlives_redis_from_then_on() {
    let redis = RedisServer::start().await;
    let alone = Service::at(&redis.url(), patient()).await;
    alone.is_ready().await;
    let late = before_there_is_a_ledger(&alone).await;
    alone.stop().await.expect("it ends well");

    let ledger = Database::create().await;
    let settings = || on_ledger(&ledger.url());
    let (one, other) = tokio::join!(
        Service::with(&redis, settings()),
        Service::with(&redis, settings())
    );
    let clients = [one.coordination().await, other.coordination().await];
    // While both still take in the rest, each key that is free goes to one of them.
    let free = (0..FREE).map(async |number| {
        let key = format!("free-{number}");
        let (b, c) = tokio::join!(
            ask(&clients[0], claim(&key, "b")),
            ask(&clients[1], claim(&key, "c"))
        );
        let granted = [&b, &c].map(|answer| matches!(answer, Answer::Claimed(_)));
        assert!(granted[0] != granted[1], "{key}: {b:?}, {c:?}");
    });
    join_all(free).await;
    for client in &clients {
        all_is_known(client, &late).await;
    }

    let sql = ledger.connect().await;
    eventually("the ledger to have heard of all", async || {
        let is_done = "SELECT imported_at IS NOT NULL FROM claimlock.service";
        let row = sql.query_one(is_done, &[]).await;
        row.expect("there is one row")
            .get::<_, bool>(0)
            .then_some(())
    })
    .await;
    let mut client = clients[0].clone();
    lock_renewed(client.renew_lock(renew_lock("lock", "a")).await);
    held(client.acquire_lock(acquire("lock", "b")).await);
    for client in &clients {
        flush(&redis).await;
        all_is_known(client, &late).await;
    }
    let completed = ask(&client, complete("in flight", "a", b"done")).await;
    completed.expect_completed(RETENTION);
    let again = ask(&client, claim("given up", "b")).await;
    again.expect_grant(Grant {
        attempt: 2,
        ..FIRST
    });
}

#[tokio::test]
async fn work_that_was_done_while_the_ledger_was_turned_off_is_not_done_again() {
    let (redis, ledger) = (RedisServer::start().await, Database::create().await);
    let on = Service::with(&redis, on_ledger(&ledger.url())).await;
    let silent = ClaimRequest {
        lease: millis(1),
        ..claim("k", "a")
    };
    let claimed = ask(&on.coordination().await, silent).await;
    assert!(matches!(claimed, Answer::Claimed(_)), "{claimed:?}");
    on.stop().await.expect("it ends well");

    flush(&redis).await;
    let off = Service::at(&redis.url(), patient()).await;
    off.is_ready().await;
    let client = off.coordination().await;
    ask(&client, claim("k", "b")).await.expect_grant(FIRST);
    let completed = ask(&client, complete("k", "b", b"done")).await;
    completed.expect_completed(RETENTION);
    off.stop().await.expect("it ends well");

    let on = Service::with(&redis, on_ledger(&ledger.url())).await;
    let replay = ask(&on.coordination().await, claim("k", "c")).await;
    replay.expect_replay(Some(&response(b"done")), 1, RETENTION);
}
