//! An application completes its claim in the transaction that does the work: both are there, or neither is.

use super::application::{Completion, World, on, refused, unhurried, with_headers};
use crate::support::BOUND;
use crate::support::calls::resolve_claim;
use crate::support::claims::{Answer, FIRST, RETENTION, lasting, strict_claim};
use crate::support::failures::invalid;
use crate::support::requests::{abandon, claim, complete, millis, renew_claim, token};
use claimlock::config::Settings;
use claimlock::rpc::proto::resolve_claim_request::Resolution;
use claimlock::rpc::proto::{
    AbandonEffect, ClaimRequest, CompleteRequest, Forget, Header, ResolveClaimRequest,
    StoredResponse,
};
use futures_util::future::join;
use std::time::Instant;

fn header(name: &str, value: &[u8]) -> Header {
    Header {
        name: name.to_owned(),
        value: value.to_vec().into(),
    }
}

/// Status, headers and body for SQL, and the headers that they are.
type Form<'a> = (i32, &'a str, Option<&'a [u8]>, Vec<Header>);

#[tokio::test]
async fn a_response_is_the_same_whether_sql_or_the_service_completed_with_it() {
    let world = World::start().await;
    let application = world.application().await;
    let all_bytes: Vec<u8> = (0..=255).collect();
    let kept_order = vec![header("location", b"/payments/1"), header("a", b"b")];
    let cookies = vec![
        header("set-cookie", b"a=1"),
        header("set-cookie", b"b=2"),
        header("x", b""),
    ];
    let forms: [Form<'_>; 9] = [
        (201, "{}", Some(&all_bytes), vec![]),
        (
            201,
            r#"{"location": "/payments/1", "a": "b"}"#,
            None,
            kept_order.clone(),
        ),
        (
            0,
            r#"[["location", "/payments/1"], ["a", "b"]]"#,
            Some(b"{}"),
            kept_order,
        ),
        (
            200,
            r#"{"set-cookie": ["a=1", "b=2"], "x": ""}"#,
            Some(b""),
            cookies.clone(),
        ),
        (
            999,
            r#"{"set-cookie": "a=1", "set-cookie": "b=2", "x": ""}"#,
            Some(b"\0"),
            cookies,
        ),
        (200, r#"{"none": []}"#, None, vec![]),
        (
            200,
            "{\"\u{10ffff}0\": \"\u{e9}\\n\"}",
            None,
            vec![header("\u{10ffff}0", "\u{e9}\n".as_bytes())],
        ),
        (204, "{}", None, vec![]),
        (0, "{}", Some(b""), vec![]),
    ];
    for (number, (status, headers, body, expected)) in forms.into_iter().enumerate() {
        let key = format!("form-{number}");
        let response = StoredResponse {
            status,
            headers: expected,
            body: body.unwrap_or_default().to_vec().into(),
        };
        world.ask(claim(&key, "a")).await.expect_grant(FIRST);
        let completion = Completion {
            status,
            headers: Some(headers),
            body,
            ..on(&key, "a")
        };
        application
            .complete(&completion)
            .await
            .expect("it holds the claim");
        let repeat = CompleteRequest {
            response: Some(response.clone()),
            ..complete(&key, "a", b"")
        };
        world.ask(repeat).await.expect_completed(RETENTION);
        for _ in ["redis", "the ledger"] {
            let answer = world.ask(claim(&key, "b")).await;
            answer.expect_replay(Some(&response), 1, RETENTION);
            world.lose_redis().await;
        }
    }

    // Nothing at all: that it is done.
    world.ask(claim("fact", "a")).await;
    application
        .complete(&on("fact", "a"))
        .await
        .expect("it holds the claim");
    let repeat = CompleteRequest {
        response: None,
        ..complete("fact", "a", b"")
    };
    world.ask(repeat).await.expect_completed(RETENTION);
    world
        .ask(claim("fact", "b"))
        .await
        .expect_replay(None, 1, RETENTION);
}

#[tokio::test]
async fn a_token_that_does_not_hold_the_claim_fails_the_transaction_with_the_reason() {
    let world = World::start().await;
    let application = world.application().await;
    let short = |name| ClaimRequest {
        lease: millis(1),
        ..claim("taken-over", name)
    };
    world.ask(short("a")).await;
    world.claimed_at_last(short("b")).await;

    world.ask(claim("released", "a")).await;
    world
        .ask(abandon("released", "a", AbandonEffect::None))
        .await;

    let granted = world
        .ask(ClaimRequest {
            lease: millis(1),
            ..claim("forced", "a")
        })
        .await;
    let Answer::Claimed(granted) = granted else {
        panic!("{granted:?}");
    };
    world
        .resolved_at_last(ResolveClaimRequest {
            resolution: Some(Resolution::Forget(Forget {})),
            ..resolve_claim("forced", granted.fencing_token)
        })
        .await;

    world.ask(claim("completed", "a")).await;
    world.ask(complete("completed", "a", b"")).await;

    for (key, reason) in [
        ("unknown", "NOT_FOUND"),
        ("taken-over", "TAKEN_OVER"),
        ("released", "RELEASED"),
        ("forced", "FORCED"),
        ("completed", "COMPLETED"),
    ] {
        let refusal = application.pay_and_complete(&on(key, "a")).await;
        assert_eq!(refusal, refused("CL001", reason), "{key}");
    }
    assert_eq!(application.payments().await, [""; 0]);

    for (key, reason) in [
        ("taken-over", Some("TAKEN_OVER")),
        ("forced", Some("FORCED")),
        ("completed", Some("COMPLETED")),
        ("unknown", None),
        ("released", None),
    ] {
        let given_up = application
            .abandon(key, "a", Some("NONE"), Some("a test"))
            .await;
        let expected = reason.map_or(Ok(()), |reason| refused("CL001", reason));
        assert_eq!(given_up, expected, "{key}");
    }
}

#[tokio::test]
async fn a_transaction_that_is_sent_again_after_its_commit_does_not_do_the_work_again() {
    let world = World::start().await;
    let application = world.application().await;
    world.ask(claim("k", "a")).await;
    let completion = with_headers("k", "a", "{}");
    assert_eq!(application.pay_and_complete(&completion).await, Ok(()));
    // As after a connection that broke before the answer to COMMIT came.
    let again = world
        .application()
        .await
        .pay_and_complete(&completion)
        .await;
    assert_eq!(again, refused("CL001", "COMPLETED"));
    assert_eq!(application.payments().await, ["k"]);
}

#[tokio::test]
async fn whatever_the_service_would_refuse_is_refused_and_so_is_null() {
    let world = World::with(Settings {
        max_response_body: 1000,
        max_response_headers: 100,
        ..unhurried()
    })
    .await;
    let application = world.application().await;
    world.knows_limits(1000, 100).await;
    let long = "x".repeat(256);
    let big = vec![0; 1001];
    let big_header = format!(r#"{{"name": "{}"}}"#, "x".repeat(97));
    let good = on("key", "a");
    let holder = token("a");
    let bad: Vec<Completion<'_>> = vec![
        Completion {
            tenant: Some("a b"),
            ..good.clone()
        },
        Completion {
            tenant: Some(&long[..65]),
            ..good.clone()
        },
        Completion {
            scope: Some("\u{7f}"),
            ..good.clone()
        },
        Completion {
            scope: Some(&long),
            ..good.clone()
        },
        Completion {
            key: Some(""),
            ..good.clone()
        },
        Completion {
            key: Some("a\nb"),
            ..good.clone()
        },
        Completion {
            key: Some("key\n"),
            ..good.clone()
        },
        Completion {
            key: Some("\u{e9}"),
            ..good.clone()
        },
        Completion {
            key: Some(&long),
            ..good.clone()
        },
        Completion {
            token: Some(holder[..15].to_owned()),
            ..good.clone()
        },
        Completion {
            token: Some(long[..65].to_owned()),
            ..good.clone()
        },
        Completion {
            token: Some(format!("{holder}!")),
            ..good.clone()
        },
        Completion {
            token: Some(format!("{holder}\n")),
            ..good.clone()
        },
        Completion {
            status: -1,
            ..good.clone()
        },
        Completion {
            status: 1000,
            ..good.clone()
        },
        Completion {
            headers: Some(r#"{"": "a"}"#),
            ..good.clone()
        },
        Completion {
            headers: Some(&big_header),
            ..good.clone()
        },
        Completion {
            body: Some(&big),
            ..good.clone()
        },
    ];
    for completion in &bad {
        let by_service = world.failure(completion.to_request()).await;
        let field = by_service.fields.first().cloned().unwrap_or_default();
        assert_eq!(
            by_service,
            invalid(&by_service.reason, &[&field]),
            "{completion:?}"
        );
        assert_eq!(
            application.complete(completion).await,
            refused("22023", ""),
            "{completion:?}"
        );
    }

    let nulls_and_forms = [
        Completion {
            tenant: None,
            ..good.clone()
        },
        Completion {
            scope: None,
            ..good.clone()
        },
        Completion {
            key: None,
            ..good.clone()
        },
        // Else it would complete whoever's claim it is.
        Completion {
            token: None,
            ..good.clone()
        },
        with_headers("key", "a", "1"),
        with_headers("key", "a", "null"),
        with_headers("key", "a", r#"["a"]"#),
        with_headers("key", "a", r#"[["a"]]"#),
        with_headers("key", "a", r#"[["a", 1]]"#),
        with_headers("key", "a", r#"[["a", "b", "c"]]"#),
        with_headers("key", "a", r#"{"a": null}"#),
        with_headers("key", "a", r#"{"a": {"b": "c"}}"#),
        with_headers("key", "a", r#"{"a": [["b"]]}"#),
    ];
    world.ask(claim("key", "a")).await;
    for completion in &nulls_and_forms {
        assert_eq!(
            application.complete(completion).await,
            refused("22023", ""),
            "{completion:?}"
        );
    }
    for (effect, reason) in [
        (None, Some("")),
        (Some("MAYBE"), Some("")),
        (Some("NONE"), Some(&*"x".repeat(1025))),
    ] {
        let given_up = application.abandon("key", "a", effect, reason).await;
        assert_eq!(given_up, refused("22023", ""), "{effect:?}");
    }
    assert_eq!(
        application.abandon("a\nb", "a", Some("NONE"), None).await,
        refused("22023", "")
    );

    // Up to the limits all is taken.
    let largest = Completion {
        headers: Some(&big_header.replacen('x', "", 1)),
        body: Some(&big[1..]),
        status: 999,
        ..good
    };
    assert_eq!(application.complete(&largest).await, Ok(()));
}

#[tokio::test]
async fn while_responses_are_sealed_none_is_taken_that_is_not() {
    let world = World::start().await;
    let application = world.application().await;
    world
        .database
        .connect()
        .await
        .batch_execute("UPDATE claimlock.service SET sealing = true")
        .await
        .expect("a row");
    world.ask(claim("k", "a")).await;
    for completion in [
        with_headers("k", "a", r#"{"a": "b"}"#),
        Completion {
            body: Some(b"secret"),
            ..on("k", "a")
        },
    ] {
        assert_eq!(
            application.complete(&completion).await,
            refused("CL002", "")
        );
    }
    let fact = Completion {
        status: 201,
        ..on("k", "a")
    };
    assert_eq!(application.complete(&fact).await, Ok(()));
}

#[tokio::test]
async fn what_is_rolled_back_never_happened_and_what_is_late_is_rolled_back() {
    let world = World::start().await;
    let application = world.application().await;
    world.ask(claim("k", "a")).await;
    application.run("BEGIN").await;
    application.pay("k").await;
    assert_eq!(application.complete(&on("k", "a")).await, Ok(()));
    application.run("ROLLBACK").await;
    assert_eq!(application.payments().await, [""; 0]);
    let renewed = world.ask(renew_claim("k", "a")).await;
    assert!(matches!(renewed, Answer::Renewed(_)), "{renewed:?}");
    assert_eq!(application.pay_and_complete(&on("k", "a")).await, Ok(()));

    // It worked for longer than its lease, and another one took over and is done.
    let short = |name| ClaimRequest {
        lease: millis(50),
        ..claim("late", name)
    };
    world.ask(short("slow")).await;
    application.run("BEGIN").await;
    application.pay("late").await;
    world.claimed_at_last(short("b")).await;
    let refusal = application.complete(&on("late", "slow")).await;
    assert_eq!(refusal, refused("CL001", "TAKEN_OVER"));
    // All that PostgreSQL does with it now.
    application.run("COMMIT").await;
    assert_eq!(application.payments().await, ["k"]);
    let late = world
        .application()
        .await
        .pay_and_complete(&on("late", "b"))
        .await;
    assert_eq!(late, Ok(()));
    assert_eq!(application.payments().await, ["k", "late"]);
}

#[tokio::test]
async fn the_next_claim_sees_it_at_once_if_the_service_is_told_too_and_else_long_before_the_lease_ends()
 {
    let world = World::start().await;
    let application = world.application().await;
    let patient = |key, name| ClaimRequest {
        wait: lasting(BOUND),
        ..claim(key, name)
    };
    // A lease that is longer than the test would wait.
    let long = |key| ClaimRequest {
        lease: lasting(60 * BOUND),
        ..claim(key, "a")
    };

    let asked = Instant::now();
    world.ask(long("quiet")).await;
    assert_eq!(application.complete(&on("quiet", "a")).await, Ok(()));
    let before = world.ask(claim("quiet", "b")).await;
    // Redis serves the cached in-flight state for up to 2 s.
    assert!(matches!(before, Answer::InFlight(_)), "{before:?}");
    world
        .ask(patient("quiet", "b"))
        .await
        .expect_replay(None, 1, RETENTION);
    eprintln!("seen {:?} after it was claimed", asked.elapsed());

    world.ask(long("told")).await;
    let waiting = world.ask(patient("told", "b"));
    let completing = async {
        assert_eq!(application.complete(&on("told", "a")).await, Ok(()));
        let repeat = CompleteRequest {
            response: None,
            ..complete("told", "a", b"")
        };
        world.ask(repeat).await.expect_completed(RETENTION);
    };
    let (seen, ()) = join(waiting, completing).await;
    seen.expect_replay(None, 1, RETENTION);
}

#[tokio::test]
async fn what_sql_completed_is_never_uncertain_whatever_redis_has_of_it() {
    let world = World::start().await;
    let application = world.application().await;
    for is_emptied in [false, true] {
        let key = format!("emptied-{is_emptied}");
        let short = |name| ClaimRequest {
            lease: millis(300),
            ..strict_claim(&key, name)
        };
        world.ask(short("a")).await;
        assert_eq!(application.complete(&on(&key, "a")).await, Ok(()));
        if is_emptied {
            world.lose_redis().await;
            // The lease is not over yet, perhaps: the ledger is asked all the same.
            world
                .ask(short("b"))
                .await
                .expect_replay(None, 1, RETENTION);
        }
        let answer = world.no_longer_in_flight(short("b")).await;
        answer.expect_replay(None, 1, RETENTION);
    }
}

#[tokio::test]
async fn in_a_stricter_isolation_a_claim_that_changed_meanwhile_has_the_transaction_repeated() {
    let world = World::start().await;
    let application = world.application().await;
    world.ask(claim("k", "a")).await;
    application
        .run("BEGIN ISOLATION LEVEL REPEATABLE READ")
        .await;
    application.pay("k").await;
    world.ask(renew_claim("k", "a")).await;
    assert_eq!(
        application.complete(&on("k", "a")).await,
        refused("40001", "")
    );
    application.run("ROLLBACK").await;
    assert_eq!(application.pay_and_complete(&on("k", "a")).await, Ok(()));
}

#[tokio::test]
async fn the_role_of_applications_may_call_these_two_and_see_nothing_else() {
    let world = World::start().await;
    let client = world.database.connect().await;
    let rows = client
        .query(
            "SELECT p.proname::text FROM pg_proc p JOIN pg_namespace n ON n.oid = p.pronamespace \
             WHERE n.nspname = 'claimlock' AND has_function_privilege('claimlock_application', p.oid, 'EXECUTE') ORDER BY 1",
            &[],
        )
        .await
        .expect("it is answered");
    let functions: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    assert_eq!(functions, ["abandon", "complete"]);

    // The names of compatible migrations are public, so that servers can start with their old grants.
    let rows = client
        .query(
            "SELECT c.relname::text, c.relkind::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
             WHERE n.nspname = 'claimlock' AND c.relkind IN ('r', 'S') AND c.relname <> 'schema_additions'",
            &[],
        )
        .await
        .expect("it is answered");
    assert!(rows.len() > 3, "{rows:?}");
    let application = world.application().await;
    for row in rows {
        let name: &str = row.get(0);
        let seen = application
            .query(&format!("SELECT * FROM claimlock.{name}"))
            .await;
        assert_eq!(seen, refused("42501", ""), "{name}");
    }
}
