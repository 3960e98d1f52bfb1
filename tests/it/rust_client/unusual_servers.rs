//! Responses that our server does not send.

use super::stub::{KeepAlive, Stub};
use super::{HOUR, acquire, begin, bounded, take_over};
use crate::support::eventually;
use claimlock_client::proto::claim_response::Outcome;
use claimlock_client::proto::{Claimed, InFlight};
use claimlock_client::{Client, Failure, FailureKind, Lock, LossReason};
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

async fn respond(responses: Vec<Result<Outcome, Status>>) -> (Client, Arc<Stub>) {
    let stub = Stub {
        claims: responses.into(),
        grants_once: true,
        ..Stub::default()
    };
    stub.start().await
}

fn claimed(fencing_token: i64, seconds: i64) -> Outcome {
    Outcome::Claimed(Claimed {
        lease_left: Some(prost_types::Duration { seconds, nanos: 0 }),
        fencing_token,
        ..Default::default()
    })
}

fn retry_after(code: Code, reason: &str, delay: Duration) -> Status {
    let mut details = ErrorDetails::with_error_info(reason, "claimlock", []);
    details.set_retry_info(Some(delay));
    Status::with_error_details(code, "", details)
}

async fn assert_rolled_back(stub: &Stub, failure: Failure, kind: FailureKind) {
    assert_eq!((failure.kind, failure.nothing_happened()), (kind, false));
    eventually("a rollback", async || {
        (stub.rollbacks.load(Relaxed) > 0).then_some(())
    })
    .await;
}

/// The first attempt may have been granted. A grant with no lease left is requested again.
#[tokio::test]
async fn refused_retry_is_rolled_back() {
    for (first, second, kind) in [
        (
            Err(Status::unavailable("")),
            Status::resource_exhausted(""),
            FailureKind::Quota,
        ),
        (
            Ok(claimed(1, 0)),
            Status::permission_denied(""),
            FailureKind::Forbidden,
        ),
    ] {
        let (client, stub) = respond(vec![first, Err(second)]).await;
        let failure = client.begin(&take_over("k")).await.unwrap_err();
        assert_rolled_back(&stub, failure, kind).await;
    }
    let (client, stub) = respond(vec![]).await;
    let lock = Lock::new("disk").lease(Duration::ZERO);
    let failure = client.acquire(&lock).await.unwrap_err();
    assert_rolled_back(&stub, failure, FailureKind::Forbidden).await;
}

#[tokio::test]
async fn quota_refusal_has_no_effect() {
    let over_quota = |delay| {
        Err(retry_after(
            Code::ResourceExhausted,
            "QUOTA_EXCEEDED",
            delay,
        ))
    };
    let forbidden = Err(Status::permission_denied(""));
    let responses = vec![
        over_quota(Duration::from_millis(10)),
        forbidden,
        over_quota(HOUR),
    ];
    let (client, _) = respond(responses).await;
    for kind in [FailureKind::Forbidden, FailureKind::Quota] {
        let failure = client.begin(&take_over("k")).await.unwrap_err();
        assert_eq!((failure.kind, failure.nothing_happened()), (kind, true));
    }
}

#[tokio::test]
async fn repeated_grant_updates_the_fencing_token() {
    let (client, _) = respond(vec![Ok(claimed(1, 0)), Ok(claimed(2, 30))]).await;
    assert_eq!(begin(&client, &take_over("k")).await.fencing_token(), 2);
}

#[tokio::test]
async fn extreme_durations_do_not_overflow() {
    let duration = |seconds, nanos| Some(prost_types::Duration { seconds, nanos });
    let in_flight = Outcome::InFlight(InFlight {
        retry_after: duration(-1, -1),
        ..Default::default()
    });
    let never = retry_after(Code::Unavailable, "", Duration::MAX);
    let (client, _) = respond(vec![Err(never), Ok(in_flight), Ok(claimed(1, i64::MAX))]).await;
    let failure = client.begin(&take_over("k")).await.unwrap_err();
    assert_eq!(failure.kind, FailureKind::Unavailable);

    let client = client.with_call_timeout(Duration::MAX);
    let _claim = begin(
        &client,
        &take_over("k").wait(Duration::MAX).lease(Duration::MAX),
    )
    .await;
    let request = claimlock_client::proto::AcquireLockRequest {
        wait: duration(i64::MAX, 999_999_999),
        ..Default::default()
    };
    client.acquire_lock(request).await.unwrap();
}

#[tokio::test]
async fn faulty_keep_alive_streams() {
    const LEASE: Duration = Duration::from_secs(3);
    // The stream, `end_on_close`, whether the lock survives, whether RenewLock is used, and the number of streams.
    let cases = [
        (KeepAlive::Unimplemented, false, true, true, 1..2),
        (KeepAlive::Unimplemented, true, true, true, 1..2),
        (KeepAlive::Silent, false, true, true, 1..20),
        (KeepAlive::Closed, false, true, true, 2..20),
        (KeepAlive::Closed, true, false, false, 1..20),
        (KeepAlive::LateHeaders, false, true, false, 1..2),
        (KeepAlive::Forbidden, false, false, false, 1..20),
    ];
    let start = async |keep_alive, lock: Lock| {
        let stub = Stub {
            keep_alive,
            ..Stub::default()
        };
        let (client, stub) = stub.start().await;
        let held = acquire(&client, &lock).await;
        tokio::time::sleep(LEASE * 4 / 3).await;
        (held, stub)
    };
    let cases = cases.map(async |(mode, end_on_close, survives, unary, streams)| {
        // A lock that ends with its stream is lost long before its lease expires.
        let lease = if end_on_close && !survives {
            HOUR
        } else {
            LEASE
        };
        let lock = Lock::new("disk").lease(lease).end_on_close(end_on_close);
        let (held, stub) = start(mode, lock).await;
        if survives {
            assert_eq!(held.loss(), None, "{stub:?}");
        } else {
            assert_eq!(bounded(held.lost()).await.reason, LossReason::NotRenewed);
        }
        assert_eq!(stub.unary_renewals.load(Relaxed) > 0, unary, "{stub:?}");
        assert!(streams.contains(&stub.streams.load(Relaxed)), "{stub:?}");
    });
    let draining = start(KeepAlive::Draining, Lock::new("disk").lease(LEASE));
    let (_, (held, stub)) = tokio::join!(join_all(cases), draining);
    assert_eq!(held.loss(), None);
    eventually("new streams", async || {
        (stub.streams.load(Relaxed) >= 4).then_some(())
    })
    .await;
}

#[tokio::test]
async fn reference_needs_an_identity() {
    let (client, _) = respond(vec![Ok(claimed(1, 3600))]).await;
    let claim = begin(&client, &take_over("k")).await;
    let error = claim.reference("charge").unwrap_err().to_string();
    assert!(error.contains("no identity"), "{error}");
}
