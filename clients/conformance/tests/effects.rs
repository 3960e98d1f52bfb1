//! The Rust client's `once`, `call_once` and `fence` on its drivers. The rules that all clients
//! share are tested in the repository's `tests/system/effects`.

#[path = "effects/drivers.rs"]
mod drivers;
#[path = "effects/pools.rs"]
mod pools;
#[path = "effects/provider.rs"]
mod provider;
#[path = "effects/recipes.rs"]
mod recipes;
#[path = "effects/resumable.rs"]
mod resumable;

use axum::body::Body;
use axum::routing::post;
use axum::{BoxError, Extension, Router};
use claimlock_client::effects::{EffectError, Recovery};
use claimlock_client::middleware::{Claimed, IdempotencyLayer};
use claimlock_client::testing::TestServer;
use claimlock_client::{
    Attempt, Claim, Client, Effect, Idempotency, Lock, Mode, Policy, Request, Response, WorkError,
};
use claimlock_conformance::options::sibling_binary;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_postgres::{Client as Database, NoTls, Transaction};
use tower::ServiceExt as _;

struct Fixture {
    client: Client,
    url: String,
    postgres: Child,
    _server: TestServer,
}

impl Fixture {
    async fn start() -> (Self, Database) {
        let script = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../tests/system/effects/postgres.sh"
        );
        let server = TestServer::start_binary(sibling_binary("claimlock").unwrap()).unwrap();
        let mut f = Self {
            client: server.client().unwrap(),
            url: String::new(),
            postgres: Command::new(script)
                .env("CLAIMLOCK_BIN", sibling_binary("claimlock").unwrap())
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap(),
            _server: server,
        };
        let mut lines = BufReader::new(f.postgres.stdout.take().unwrap()).lines();
        f.url = lines.next().expect("PostgreSQL starts").unwrap();
        let db = connect(&f.url).await;
        db.batch_execute("CREATE TABLE orders (id bigserial)")
            .await
            .unwrap();
        (f, db)
    }

    async fn claim(&self, request: &Request) -> Claim {
        match self.client.begin(request).await.unwrap() {
            Attempt::Claimed(claim) => claim,
            other => panic!("{other:?}"),
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // This closes the script's input first.
        let _ = self.postgres.wait();
    }
}

fn take_over(key: impl Into<String>) -> Request {
    Request::new(key).on_lease_over(Policy::TakeOver)
}

async fn connect(url: &str) -> Database {
    let (db, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    db
}

async fn insert(tx: &Transaction<'_>) -> Result<i64, BoxError> {
    let statement = "INSERT INTO orders DEFAULT VALUES RETURNING id";
    Ok(tx.query_one(statement, &[]).await?.get(0))
}

async fn count(db: &Database, table: &str) -> i64 {
    let statement = format!("SELECT count(*) FROM {table}");
    db.query_one(&statement, &[]).await.unwrap().get(0)
}

async fn time_out(_: String) -> Result<String, WorkError<BoxError>> {
    Err(WorkError::unknown_effect("timed out".into()))
}

async fn find(reference: String) -> Result<Recovery<String>, BoxError> {
    Ok(Recovery::Found(reference))
}

async fn no_work<D>(_: &D) -> Result<(), EffectError> {
    panic!("the callback ran")
}

fn require_send<F: Send>(future: F) -> F {
    future
}

#[tokio::test]
async fn misuse_is_refused() {
    let (f, mut db) = Fixture::start().await;
    let claim = f.claim(&take_over("key")).await;
    for case in [
        "autocommit once",
        "autocommit fence",
        "call in transaction",
        "shared",
        "unrestorable",
        "no schema",
    ] {
        let mode = if case == "shared" {
            Mode::Shared
        } else {
            Mode::Exclusive
        };
        let lock = Lock::new(case.replace(' ', "-")).mode(mode);
        let db = db.transaction().await.unwrap();
        if case.starts_with("autocommit") {
            db.batch_execute("COMMIT").await.unwrap();
        }
        if case == "no schema" {
            db.batch_execute("SET LOCAL search_path = ''")
                .await
                .unwrap();
        }
        let error = match case {
            "autocommit once" | "no schema" => claim.once(&db, case, no_work).await.err(),
            "call in transaction" => claim.call_once(&db, case, time_out, find).await.err(),
            "unrestorable" => claim.once(&db, case, async |_| Ok(f64::NAN)).await.err(),
            _ => {
                let fencing = f
                    .client
                    .with_lock(&lock, async |lock| lock.fence(&db).await);
                fencing.await.unwrap().err()
            }
        };
        assert!(
            matches!(error, Some(EffectError::Usage(_))),
            "{case}: {error:?}"
        );
    }
}

#[tokio::test]
async fn retried_step_is_resolved() {
    let (f, mut db) = Fixture::start().await;
    let mut claim = f.claim(&take_over("key")).await;
    let tx = db
        .build_transaction()
        .read_only(true)
        .start()
        .await
        .unwrap();
    let result = claim.once(&tx, "order", no_work).await;
    assert!(
        matches!(result, Err(EffectError::Database(error)) if error.sqlstate() == Some("25006"))
    );
    assert!(claim.unresolved_step().is_some());
    tx.rollback().await.unwrap();

    let tx = db.transaction().await.unwrap();
    claim.once(&tx, "order", insert).await.unwrap();
    tx.commit().await.unwrap();
    claim.complete(None, None).await.unwrap().unwrap();

    let late = claim.call_once(&db, "late", time_out, find).await;
    assert!(matches!(late, Err(EffectError::Lost(_))), "{late:?}");
    assert_eq!(count(&db, "claimlock_pending").await, 0);
}

#[tokio::test]
async fn idempotent_recovers_caught_call() {
    let (f, mut db) = Fixture::start().await;
    let pending = Idempotency::InFlight {
        retry_after: Duration::from_secs(1),
    };
    let done = Idempotency::Done {
        response: Some(Response::new(201, "1")),
        replayed: false,
    };
    let scenario = async {
        for expected in [pending, done] {
            let request = take_over("key");
            let outcome = f.client.idempotent(&request, async |claim| {
                let Ok(charge) = claim.call_once(&db, "charge", time_out, find).await else {
                    return Ok::<_, WorkError<()>>(Response::new(402, "declined"));
                };
                assert_eq!(charge, claim.reference("charge").unwrap());
                let tx = db.transaction().await.unwrap();
                let order = claim
                    .once(&tx, "order", async |tx| insert(tx).await)
                    .await
                    .unwrap();
                tx.commit().await.unwrap();
                Ok(Response::new(201, order.to_string()))
            });
            assert_eq!(outcome.await.unwrap(), expected);
        }
    };
    require_send(scenario).await;
}

#[tokio::test]
async fn cancelled_call_forces_unknown() {
    let (f, db) = Fixture::start().await;
    for ending in ["complete", "abandon", "hand_off"] {
        let request = Request::new(ending).on_lease_over(Policy::MarkUncertain);
        let mut claim = f.claim(&request).await;
        let sent = tokio::sync::Notify::new();
        let hang = |_| {
            sent.notify_one();
            std::future::pending()
        };
        tokio::select! {
            result = claim.call_once(&db, "charge", hang, find) => panic!("{result:?}"),
            () = sent.notified() => {}
        }
        match ending {
            "abandon" => claim.abandon(Effect::None, "").await.unwrap().unwrap(),
            "hand_off" => claim.hand_off("").await.unwrap().unwrap(),
            _ => {
                for response in [Some(Response::new(402, "declined")), None] {
                    let failure = claim.complete(response, None).await.unwrap_err();
                    assert_eq!(failure.reason, "STEP_UNRESOLVED");
                }
            }
        }
        let retry = f.client.begin(&request).await.unwrap();
        assert!(
            matches!(retry, Attempt::Uncertain(_)),
            "{ending}: {retry:?}"
        );
    }
}

#[tokio::test]
async fn streamed_pending_call_is_not_stored() {
    let (f, _) = Fixture::start().await;
    let events = Arc::new(Mutex::new(Vec::new()));
    let seen = events.clone();
    let layer = IdempotencyLayer::shared(f.client.clone(), Policy::TakeOver)
        .on_event(move |event| seen.lock().unwrap().push(event.outcome));
    for (key, layer) in [
        ("buffered", layer.clone()),
        ("oversized", layer.clone().max_response(1)),
        (
            "webhook",
            layer.webhook(Duration::from_secs(60), |_, _| Some("event".into())),
        ),
    ] {
        let url = f.url.clone();
        let handler = async move |Extension(claim): Extension<Claimed>| {
            Body::from_stream(futures_util::stream::once(async move {
                let db = connect(&url).await;
                let charge = claim.call_once(&db, "charge", time_out, find).await;
                Ok::<_, BoxError>(charge.unwrap_or("declined".into()))
            }))
        };
        let app = Router::new().route("/", post(handler).layer(layer));
        for status in [409, 200] {
            let request = axum::http::Request::post("/").header("idempotency-key", key);
            let response = app.clone().oneshot(request.body(Body::empty()).unwrap());
            assert_eq!(response.await.unwrap().status(), status, "{key}");
        }
        let events = std::mem::take(&mut *events.lock().unwrap());
        assert_eq!(
            events[..4],
            ["claimed", "call-pending", "in-flight", "claimed"],
            "{key}"
        );
    }
}

#[tokio::test]
async fn fence_covers_whole_group() {
    let (f, mut db) = Fixture::start().await;
    let locks = ["a", "b"].map(|name| Lock::new(name).fence_idle_timeout(Duration::from_secs(77)));
    let group = f.client.lock_all(&locks, Duration::ZERO).await.unwrap();
    let tx = db.transaction().await.unwrap();
    require_send(group.fence(&tx)).await.unwrap();
    let timeout = tx.query_one("SHOW idle_in_transaction_session_timeout", &[]);
    assert_eq!(timeout.await.unwrap().get::<_, &str>(0), "77s");
    tx.commit().await.unwrap();
    assert_eq!(count(&db, "claimlock_fences").await, 2);

    let successor = "UPDATE claimlock_fences SET token = token + 1 WHERE resource = 'b'";
    db.batch_execute(successor).await.unwrap();
    let result = group.fence(&db.transaction().await.unwrap()).await;
    assert!(matches!(result, Err(EffectError::Lost(_))), "{result:?}");
}

#[tokio::test]
async fn fence_works_on_adopted_lock_with_hashed_name() {
    let (f, mut db) = Fixture::start().await;
    let lock = Lock::new("Zoë").fixed_lease(Duration::from_secs(77));
    let group = f.client.lock_all(&[lock], Duration::ZERO).await.unwrap();
    let tx = db.transaction().await.unwrap();
    group.fence(&tx).await.unwrap();
    tx.commit().await.unwrap();

    let ticket = group.into_locks().remove(0).hand_over().unwrap().unwrap();
    let adopted = f.client.adopt_lock(&ticket).await.unwrap().unwrap();
    let tx = db.transaction().await.unwrap();
    adopted.fence(&tx).await.unwrap();
    tx.commit().await.unwrap();
    let hashed = "claimlock_fences WHERE resource LIKE 'utf8-sha256:%'";
    assert_eq!(count(&db, hashed).await, 1);
    assert_eq!(count(&db, "claimlock_fences").await, 1);
}

#[tokio::test]
async fn fence_rejects_former_leader() {
    let (f, mut db) = Fixture::start().await;
    let election = Lock::new("election");
    let leading = f.client.lead_fenced(
        &election,
        async |leadership| {
            let mut db = connect(&f.url).await;
            let tx = db.transaction().await?;
            leadership.fence(&tx).await?;
            tx.commit().await?;
            Ok::<_, BoxError>(leadership)
        },
        |error| panic!("{error}"),
    );
    let former = require_send(leading).await.unwrap();
    let rows = format!("claimlock_fences WHERE token = {}", former.term());
    assert_eq!(count(&db, &rows).await, 1);

    let tx = db.transaction().await.unwrap();
    let result = former.fence(&tx).await;
    assert!(matches!(result, Err(EffectError::Lost(_))), "{result:?}");
    assert!(insert(&tx).await.is_err(), "the transaction is aborted");
}
