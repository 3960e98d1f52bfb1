//! A program written against the Rust client 0.1. It is never edited: every later client must compile and run it as it is.
//!
//! Matches on outcomes are exhaustive on purpose, because those of users may be.

use claimlock_client::*;
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);

pub async fn run(endpoint: &str) {
    for pipeline in [false, true] {
        let client = Client::new(Settings {
            endpoint: endpoint.to_owned(),
            call_timeout: Duration::from_secs(10),
            pipeline,
            ..Settings::default()
        })
        .unwrap();
        let _: Health = client.health().await.unwrap();
        work_runs_once(&client).await;
        explicit_claims(&client).await;
        locks(&client).await;
        raw_calls_and_errors(&client).await;
        client.finish(MINUTE).await;
    }
}

async fn never(_: &Claim) -> Result<Response, WorkError<&'static str>> {
    panic!("the work ran twice")
}

async fn outcome(client: &Client, request: &Request) -> &'static str {
    match client.idempotent(request, never).await.unwrap() {
        Idempotency::Done {
            response: _,
            replayed: _,
        } => "done",
        Idempotency::InFlight { retry_after: _ } => "in flight",
        Idempotency::Mismatch => "mismatch",
        Idempotency::Uncertain => "uncertain",
        Idempotency::Lost(Loss {
            reason: _,
            detail: _,
        }) => "lost",
    }
}

async fn begin(client: &Client, request: &Request) -> Claim {
    match client.begin(request).await.unwrap() {
        Attempt::Claimed(claim) => claim,
        Attempt::InFlight(_)
        | Attempt::Replay(_)
        | Attempt::Mismatch(_)
        | Attempt::Uncertain(_)
        | Attempt::Lost(_) => panic!("not claimed"),
    }
}

async fn work_runs_once(client: &Client) {
    let key = new_token();
    let request = |json: &str| {
        Request::new(&key)
            .scope("shop")
            .operation("POST /orders")
            .json(json.into())
            .retention(MINUTE)
    };
    let first = request(r#"{"a":1,"b":2}"#);
    let failed = client
        .idempotent(&first, async |_| Err(WorkError::no_effect("declined")))
        .await;
    assert!(matches!(failed, Err(IdempotentError::Work("declined"))));

    let work = async |_: &Claim| {
        Ok::<_, WorkError<()>>(Response::new(201, "paid").header("location", "/1"))
    };
    let done = client.idempotent(&first, work).await.unwrap();
    assert!(matches!(
        done,
        Idempotency::Done {
            replayed: false,
            ..
        }
    ));

    let again = client
        .idempotent(&request(r#"{"b": 2, "a": 1}"#), never)
        .await;
    let Ok(Idempotency::Done {
        response,
        replayed: true,
    }) = again
    else {
        panic!("{again:?}")
    };
    let headers = vec![("location".to_owned(), b"/1".to_vec())];
    assert_eq!(
        response,
        Some(Response {
            status: 201,
            headers,
            body: b"paid".to_vec()
        })
    );
    assert_eq!(outcome(client, &request("{}")).await, "mismatch");

    let strict = Request::new(new_token())
        .body(vec![1])
        .on_lease_over(Policy::MarkUncertain);
    let failed = client
        .idempotent(&strict, async |_| Err(WorkError::unknown_effect("timeout")))
        .await;
    assert!(matches!(failed, Err(IdempotentError::Work("timeout"))));
    assert_eq!(outcome(client, &strict).await, "uncertain");
}

async fn explicit_claims(client: &Client) {
    let request = Request::new(new_token())
        .fingerprint(vec![7; 32])
        .holder("worker")
        .lease(MINUTE)
        .end_on_close(false);
    let first = begin(client, &request).await;
    let fencing_token: i64 = first.fencing_token();
    assert_eq!(
        (first.attempt(), first.taken_over(), first.already_held()),
        (1, false, false)
    );
    assert_eq!(outcome(client, &request).await, "in flight");
    first
        .save_checkpoint(b"step 1".to_vec())
        .await
        .unwrap()
        .unwrap();
    first.hand_on("shutdown").await.unwrap().unwrap();

    let mut second = begin(client, &request).await;
    assert_eq!(second.checkpoint(), b"step 1");
    assert!(second.fencing_token() > fencing_token);
    let completion = Completion {
        response: None,
        retention: Some(MINUTE),
        response_retention: None,
    };
    second.complete_with(completion).await.unwrap().unwrap();
    assert_eq!(outcome(client, &request).await, "done");

    let token = new_token();
    let mut own = begin(client, &Request::new(new_token()).token(&token)).await;
    assert_eq!(own.token(), token);
    own.complete(Some(Response::new(204, "")), Some(MINUTE))
        .await
        .unwrap()
        .unwrap();

    // A payment provider must see the same key before and after an upgrade, and from every language.
    let claim = begin(
        client,
        &Request::new("compat-python").scope("shop").wait(MINUTE),
    )
    .await;
    assert_eq!(
        claim.downstream_key("payment"),
        "3f4cc04098f8959f8ab8ce4f06fbf11da8d2ea154e8209ad323f2a83f0c38bba"
    );
    claim.abandon(Effect::None, "done").await.unwrap().unwrap();
}

async fn acquire(client: &Client, lock: &Lock) -> Option<HeldLock> {
    match client.acquire(lock).await.unwrap() {
        Acquisition::Acquired(held) => Some(held),
        Acquisition::Held(_) => None,
        Acquisition::Lost(loss) => panic!("{loss:?}"),
    }
}

async fn locks(client: &Client) {
    let resource = new_token();
    let lock = Lock::new(&resource)
        .holder("worker")
        .lease(MINUTE)
        .lock_delay(MINUTE);
    let first = client
        .with_lock(&lock, async |held| held.fencing_token())
        .await
        .unwrap();
    let held = acquire(client, &lock).await.unwrap();
    assert!(held.fencing_token() > first && held.loss().is_none());
    let refused = client.with_lock(&lock, async |_| ()).await;
    assert!(matches!(refused, Err(LockError::Held(by)) if by.holders[0].holder == "worker"));
    let force = proto::ForceReleaseLockRequest {
        resource,
        reason: "test".to_owned(),
        ..Default::default()
    };
    assert_eq!(
        client
            .force_release_lock(force)
            .await
            .unwrap()
            .released_holders,
        1
    );
    assert_eq!(held.lost().await.reason, LossReason::Forced);

    let shared = Lock::new(new_token())
        .mode(Mode::Shared)
        .max_holders(2)
        .hold_at_least(MINUTE);
    let holders = [
        acquire(client, &shared).await,
        acquire(client, &shared).await,
    ];
    assert!(
        acquire(client, &shared.wait(Duration::from_millis(50)))
            .await
            .is_none()
    );
    for held in holders {
        assert!(held.unwrap().release().await.unwrap().unwrap() > Duration::ZERO);
    }
}

async fn raw_calls_and_errors(client: &Client) {
    let request = proto::ClaimRequest {
        key: new_token(),
        claim_token: new_token(),
        ..Default::default()
    };
    let response = client
        .with_call_timeout(MINUTE)
        .claim(request)
        .await
        .unwrap();
    assert_eq!(
        json::to_value("ClaimResponse", &response)["claimed"]["attempt"],
        "1"
    );

    let failure: Failure = client.begin(&Request::new("")).await.unwrap_err();
    assert_eq!(
        (failure.kind, &*failure.reason),
        (FailureKind::Invalid, "INVALID_FIELD")
    );
    assert!(failure.nothing_happened() && failure.retry_after.is_none());
    assert!(matches!(
        Client::connect_lazily("not a URL"),
        Err(BadSettings::Endpoint(_))
    ));
}
