//! Resumable functions: the test kit, and what the shared tests cannot see through HTTP.

use crate::pools::{deadpool, sqlx_pool};
use crate::recipes::{resumer, shop::Checkout};
use crate::{Fixture, count, find, insert, require_send, take_over, time_out};
use axum::body::Body;
use axum::http::StatusCode;
use axum::routing::post;
use axum::{BoxError, Extension, Router};
use claimlock_client::effects::{EffectError, Executor, Recovery, Resumable, Step, Steps};
use claimlock_client::middleware::{Claimed, IdempotencyLayer};
use claimlock_client::testing::{NoDatabase, Rehearsal, rehearse};
use claimlock_client::{Effect, Idempotency, Policy, Response, WorkError};
use futures_util::{FutureExt as _, future::join};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

/// A checkout that makes the mistake `case`, and writes its effects to `log`.
async fn rehearsed(
    steps: Steps,
    case: &str,
    run: usize,
    log: Arc<Mutex<String>>,
) -> Result<f64, BoxError> {
    let note = |effect| log.lock().unwrap().push_str(effect);
    let call = |name: &str, effect| {
        let send = move |_| async move {
            note(effect);
            match case {
                "swallowed" | "provider fails" => Err(WorkError::unknown_effect("timed out")),
                _ => Ok("x".repeat(if case == "large result" { 65535 } else { 1 })),
            }
        };
        let recover = move |reference| async move {
            match case {
                "not found" | "resent first call" | "rerun first call" => {
                    return Ok(Recovery::NotFound);
                }
                "resent mail" | "rerun mail" if effect == "M" => return Ok(Recovery::NotFound),
                "repeating recover" => note(effect),
                _ => {}
            }
            Ok(Recovery::Found(reference))
        };
        let mut step = Step::new(name);
        if case.starts_with("resent") {
            let seconds = if case == "resent never" { 0 } else { 60 };
            step = step.resend_within(Duration::from_secs(seconds));
        } else if case.starts_with("rerun") {
            step = step.rerun_after(Duration::from_secs(60));
        }
        steps.call_once(&NoDatabase, step, send, recover)
    };
    let write = |name, fails| {
        steps.once(&NoDatabase, name, move |_| async move {
            note("W");
            if fails {
                Err(BoxError::from("deadlock"))
            } else {
                Ok(())
            }
        })
    };
    match case {
        "varying name" => drop(call(&format!("charge {run}"), "C").await?),
        "swallowed" => drop(call("charge", "C").await),
        "parallel" => drop(join(call("charge", "C"), call("tip", "T")).await),
        _ => drop(call("charge", "C").await?),
    }
    write("order", false).await?;
    match case {
        "retried transaction" if run == 1 && write("stock", true).await.is_err() => {
            write("order", false).await?
        }
        "used twice" => write("order", false).await?,
        "not awaited" => drop(write("invoice", false)),
        "outside a step" => note("!"),
        "skipped" if run > 4 => return Ok(0.0),
        "endless" => {
            for number in 0..run {
                call(&number.to_string(), "").await?;
            }
        }
        _ => {}
    }
    write("stock", false).await?;
    call("mail", "M").await?;
    Ok(if case == "unstorable" { f64::NAN } else { 0.0 })
}

#[tokio::test]
async fn rehearsal_catches_mistakes() {
    let correct = r#"CWWM ["charge", "order", "stock", "mail"] ["mail"]"#;
    for (case, expected) in [
        ("correct", correct),
        ("retried transaction", "CWWWWM "),
        ("outside a step", "CW!W!M!! "),
        ("repeating recover", "CCWWMM "),
        ("varying name", r#""charge 3" replaced "charge 2""#),
        ("skipped", r#"skipped step "stock""#),
        ("endless", "same step names"),
        ("used twice", r#""order" is used twice"#),
        ("not awaited", r#""invoice" was never awaited"#),
        ("not found", "recover did not find"),
        ("resent first call", r#"did not find the call "charge""#),
        ("resent never", "from 1 ms to 365 days"),
        ("resent mail", "CWWMM "),
        ("rerun first call", r#"did not find the call "charge""#),
        ("rerun mail", "CWWMM "),
        ("swallowed", r#"ignored the failure of step "charge""#),
        ("parallel", "while another step is running"),
        ("provider fails", "is pending: timed out"),
        ("unstorable", "function's result cannot be restored"),
        ("large result", r#"step "charge" has 65537 bytes"#),
        ("large input", "input has 65537 bytes"),
    ] {
        let (runs, log) = (AtomicUsize::new(1), Arc::<Mutex<String>>::default());
        let effects = log.clone();
        let function = Resumable::new("checkout", move |steps: Steps, _: String| {
            assert_eq!((steps.scope(), steps.key()), ("user", "key"));
            rehearsed(steps, case, runs.fetch_add(1, Relaxed), log.clone())
        });
        let mut options = Rehearsal::default();
        (options.scope, options.key) = ("user".into(), "key".into());
        options.interrupt = case != "retried transaction";
        let input = "x".repeat(if case == "large input" { 65535 } else { 1 });
        let outcome = match require_send(rehearse(&function, input, options)).await {
            Ok(it) => format!(
                "{} {:?} {:?}",
                effects.lock().unwrap(),
                it.steps,
                it.resumer_calls
            ),
            Err(error) => error.to_string(),
        };
        assert!(outcome.contains(expected), "{case}: {outcome}");
    }
}

/// A charge and an order. The key names its mistake.
fn checkout(url: &str) -> Resumable<f64, i64> {
    let pool = deadpool(url);
    Resumable::new("checkout", move |steps: Steps, _| {
        let pool = pool.clone();
        async move {
            let call = |name| steps.call_once(&pool, name, async |it| Ok(it), find);
            call("charge").await?;
            match steps.key() {
                "parallel" => drop(join(call("a"), call("b")).await),
                "dropped step" => drop(call("a").now_or_never()),
                "not awaited" => drop(call("a")),
                "dropped run" => std::future::pending().await,
                _ => {}
            }
            let mut db = pool.get().await?;
            let tx = db.transaction().await?;
            let order = steps.once(&tx, "order", |tx| insert(tx)).await?;
            match steps.key() {
                "no commit" => return Ok(order),
                "ignored SQL error" => drop(tx.batch_execute("SELECT 1 / 0").await),
                _ => {}
            }
            tx.commit().await?;
            Ok(order)
        }
    })
}

async fn run_cases(f: &Fixture, db: &tokio_postgres::Client, executor: &impl Executor) {
    let checkout = checkout(&f.url);
    (db.batch_execute("TRUNCATE claimlock_effects, claimlock_resumables")
        .await)
        .unwrap();
    for (case, expected) in [
        ("correct", "ok"),
        ("dropped run", "is pending: it was cancelled"),
        ("dropped step", r#"ignored the failure of step "a""#),
        ("not awaited", r#""a" was never awaited"#),
        ("parallel", "while another step is running"),
        ("no commit", r#""order" is not committed"#),
        ("ignored SQL error", r#""order" is not committed"#),
        ("bad input", "input cannot be restored"),
    ] {
        let claim = f.claim(&take_over(case)).await;
        let input = if case == "bad input" { f64::NAN } else { 1.0 };
        let charged = async {
            while count(db, "claimlock_unfinished WHERE done->'charge' IS NOT NULL").await == 0 {}
        };
        tokio::select! {
            result = require_send(checkout.run(&claim, executor, input)) => assert_eq!(result.is_ok(), case == "correct"),
            () = charged, if case == "dropped run" => {}
        }
        let outcome = (claim.unresolved_step()).map_or("ok".into(), |error| error.to_string());
        assert!(outcome.contains(expected), "{case}: {outcome}");
        claim.abandon(Effect::Unknown, case).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn failed_run_leaves_the_claim_unresolved() {
    let (f, mut db) = Fixture::start().await;
    run_cases(&f, &db, &db).await;
    run_cases(&f, &db, &deadpool(&f.url)).await;
    run_cases(&f, &db, &sqlx_pool(&f.url)).await;

    let (checkout, claim) = (checkout(&f.url), f.claim(&take_over("key")).await);
    let tx = db.transaction().await.unwrap();
    checkout.run(&claim, &tx, 1.0).await.unwrap_err();
    assert_eq!(
        count(tx.client(), "claimlock_effects WHERE key = 'key'").await,
        0
    );
    tx.rollback().await.unwrap();

    let downgrade = "DROP FUNCTION claimlock_open, claimlock_take";
    db.batch_execute(downgrade).await.unwrap();
    let run = checkout.run(&claim, &db, 1.0).await.unwrap_err();
    for error in [run, checkout.resume(&db).await.unwrap_err().into()] {
        assert!(
            matches!(error.downcast_ref(), Some(EffectError::Usage(it)) if it.contains("claimlock schema"))
        );
    }
}

#[tokio::test]
async fn run_uses_every_kind_of_claim() {
    let (f, db) = Fixture::start().await;
    let (checkout, pool) = (Arc::new(checkout(&f.url)), deadpool(&f.url));
    let request = take_over("idempotent");
    let outcome = f.client.idempotent(&request, async |claim| {
        // The guide passes `&claim`, which must also compile where the claim is already borrowed.
        let order = checkout.run(&claim, &pool, 1.0).await;
        Ok::<_, WorkError<()>>(Response::new(201, order.unwrap().to_string()))
    });
    let outcome = require_send(outcome).await.unwrap();
    assert!(matches!(outcome, Idempotency::Done { .. }), "{outcome:?}");
    assert_eq!(count(&db, "orders").await, 1);

    let handler = async move |Extension(claim): Extension<Claimed>| {
        drop(checkout.run(&claim, &pool, 1.0).await);
        // This frees the key of a handler that has not used its claim.
        StatusCode::TOO_MANY_REQUESTS
    };
    let layer = IdempotencyLayer::shared(f.client.clone(), Policy::MarkUncertain);
    let app = Router::new().route("/", post(handler).layer(layer));
    for (key, status) in [("key", 429), ("key", 409), ("parallel", 409)] {
        let request = axum::http::Request::post("/").header("idempotency-key", key);
        let response = app.clone().oneshot(request.body(Body::empty()).unwrap());
        assert_eq!(response.await.unwrap().status(), status, "{key}");
    }
}

#[tokio::test]
async fn resuming_stops_between_functions() {
    let (f, db) = Fixture::start().await;
    let (pool, stop) = (sqlx_pool(&f.url), CancellationToken::new());
    let shared = (pool.clone(), stop.clone());
    let checkout = Checkout::new("checkout", move |steps, _| {
        let (pool, stop) = shared.clone();
        async move {
            steps.call_once(&pool, "charge", time_out, find).await?;
            assert_ne!(steps.key(), "panic");
            stop.cancel();
            steps
                .call_once(&pool, "mail", async |it| Ok(it), find)
                .await?;
            Ok(None)
        }
    });
    for key in ["panic", "a", "b", "c"] {
        let claim = f.claim(&take_over(key)).await;
        checkout.run(&claim, &pool, 1).await.unwrap_err();
    }
    let make_due = "UPDATE claimlock_resumables SET due_at = created_at";
    db.batch_execute(make_due).await.unwrap();
    let resumed = checkout
        .resume_until(&pool, 100, stop.cancelled())
        .await
        .unwrap();
    assert_eq!((resumed.finished, resumed.failed), (1, 1));
    let resumed = checkout
        .resume_until(&pool, 1, std::future::pending())
        .await
        .unwrap();
    assert_eq!((resumed.finished, resumed.failed), (1, 0));

    // tests/system/effects has the rest of the resumer's behaviour.
    let stop = CancellationToken::new();
    let resuming = resumer::start(Arc::new(checkout), pool, stop.clone());
    while count(&db, "claimlock_unfinished").await > 1 {}
    stop.cancel();
    assert!(resuming.await.unwrap());
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Cart {
    #[serde(alias = "price")]
    amount_cents: u64,
    rate: f32,
    items: BTreeSet<u8>,
}

#[tokio::test]
async fn changed_type_fails_unless_lenient() {
    let (f, db) = Fixture::start().await;
    let pool = deadpool(&f.url);
    let define = |is_broken: bool| {
        let pool = pool.clone();
        Resumable::<Cart, ()>::new("checkout", move |steps, _| {
            let pool = pool.clone();
            async move {
                let recover = async |_| Err::<_, BoxError>("unused".into());
                steps
                    .call_once(&pool, "charge", async |_| Ok(Cart::default()), recover)
                    .await?;
                if is_broken { Err("bug".into()) } else { Ok(()) }
            }
        })
    };
    for place in [
        "claimlock_resumables SET input",
        "claimlock_effects SET result",
    ] {
        for (stored, lost) in [
            (r#"{"cents": 4200}"#, Some("/cents")),
            (r#"{"rate": 16777217}"#, Some("/rate")),
            (r#"{"items": [1, 1]}"#, Some("/items")),
            (
                r#"{"price": 4200, "rate": 2, "items": [2, 1], "note": null}"#,
                None,
            ),
        ] {
            let claim = f.claim(&take_over(format!("{place} {stored}"))).await;
            let run = async |function: Resumable<Cart, ()>| {
                let result = function.run(&claim, &pool, Cart::default()).await;
                result.map_err(|error| error.to_string())
            };
            run(define(true)).await.unwrap_err();
            db.batch_execute(&format!("UPDATE {place} = '{stored}'"))
                .await
                .unwrap();
            let outcome = run(define(false)).await;
            assert_eq!(outcome.is_ok(), lost.is_none(), "{stored}: {outcome:?}");
            if let Some(member) = lost {
                assert!(outcome.unwrap_err().contains(member), "{stored}");
                run(define(false).strict()).await.unwrap_err();
                run(define(false).lenient()).await.unwrap();
            }
        }
    }

    // Release 0.7.0 begins a function with version 2, and need not have been strict.
    let removed = r#"{"amount_cents": 1, "rate": 1, "items": [], "note": "x"}"#;
    for (key, (version, input, function, finished)) in [
        (2, removed, define(false), 1),
        (2, removed, define(false).strict(), 0),
        (2, r#"{"cents": 4200}"#, define(false), 0),
        (4, removed, define(false), 0),
    ]
    .into_iter()
    .enumerate()
    {
        let claim = f.claim(&take_over(key.to_string())).await;
        (define(true).run(&claim, &pool, Cart::default()).await).unwrap_err();
        let age = format!(
            r#"UPDATE claimlock_resumables SET input = '{input}', due_at = created_at,
            step = step || '{{"version": {version}}}' WHERE step->>'key' = '{key}'"#
        );
        db.batch_execute(&age).await.unwrap();
        let resumed = function.resume(&pool).await.unwrap();
        assert_eq!(
            (resumed.finished, resumed.failed),
            (finished, 1 - finished),
            "{key}"
        );
    }
}

#[tokio::test]
async fn replay_refuses_only_a_rename() {
    let (f, mut db) = Fixture::start().await;
    let pool = deadpool(&f.url);
    let function = Resumable::<(), Vec<Cart>>::new("carts", async |_, ()| Ok(Vec::new()));
    for (stored, is_refused) in [
        (r#"[{"cents": 4200, "rate": 1, "items": []}]"#, true),
        (
            r#"[{"price": 4200, "rate": 1, "items": [], "removed": 1}]"#,
            false,
        ),
        (r#"[{"amount_cents": 4200}]"#, false),
    ] {
        let request = take_over(stored);
        for is_first in [true, false] {
            let claim = f.claim(&request).await;
            let work = || {
                assert!(is_first, "{stored}: it ran again");
                Vec::<Cart>::new()
            };
            let recover = async |_| Err::<_, BoxError>("unused".into());
            let call = claim
                .call_once(&pool, "call", async |_| Ok(work()), recover)
                .await;
            let tx = db.transaction().await.unwrap();
            let write = claim
                .once(&tx, "write", async |_| Ok::<_, EffectError>(work()))
                .await;
            tx.commit().await.unwrap();
            let run = function.run(&claim, &pool, ()).await;
            let refusals = [call.is_err(), write.is_err(), run.is_err()];
            assert_eq!(refusals, [is_refused && !is_first; 3], "{stored}");
            claim.abandon(Effect::Unknown, "").await.unwrap().unwrap();
            let change = format!("UPDATE claimlock_effects SET result = '{stored}'");
            db.batch_execute(&change).await.unwrap();
        }
    }
}

#[test]
fn bad_settings_panic() {
    for (name, delay, age) in [("", 1, 1), ("a", 0, 1), ("a", 1, 0), ("a", 1, 1)] {
        let defined = std::panic::catch_unwind(|| {
            Checkout::new(name, async |_, _| Ok(None))
                .delay(Duration::from_secs(delay))
                .give_up_after(Duration::from_secs(age))
        });
        assert_eq!(defined.is_ok(), (name, delay, age) == ("a", 1, 1));
    }
}
