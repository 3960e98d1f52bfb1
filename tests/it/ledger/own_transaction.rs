//! An application completes its claim in the transaction that does the work.

use super::application::{Application, Completion, completion, header, sql_error};
use super::common::*;
use crate::support::failures::invalid;
use crate::support::requests::token;
use crate::support::service::patient;

async fn start() -> (Fixture, Application) {
    let f = super::common::start().await;
    let app = Application::connect(ledger_url(&f)).await;
    (f, app)
}

/// The RPC equivalent of [`completion`].
fn complete_without_response(key: &str) -> CompleteRequest {
    CompleteRequest {
        response: None,
        ..complete(key, "a", b"")
    }
}

#[tokio::test]
async fn sql_and_rpc_store_the_same_response() {
    let (f, app) = start().await;
    let all_bytes: Vec<u8> = (0..=255).collect();
    let ordered = [("location", "/payments/1"), ("a", "b")];
    let cookies = [("set-cookie", "a=1"), ("set-cookie", "b=2"), ("x", "")];
    #[rustfmt::skip]
    let rows: [(_, _, Option<&[u8]>, &[_]); 9] = [
        (201, "{}", Some(&all_bytes), &[]),
        (201, r#"{"location": "/payments/1", "a": "b"}"#, None, &ordered),
        (0, r#"[["location", "/payments/1"], ["a", "b"]]"#, Some(b"{}"), &ordered),
        (200, r#"{"set-cookie": ["a=1", "b=2"], "x": ""}"#, Some(b""), &cookies),
        (999, r#"{"set-cookie": "a=1", "set-cookie": "b=2", "x": ""}"#, Some(b"\0"), &cookies),
        (200, r#"{"none": []}"#, None, &[]),
        (200, "{\"\u{10ffff}0\": \"\u{e9}\\n\"}", None, &[("\u{10ffff}0", "\u{e9}\n")]),
        (204, "{}", None, &[]),
        (0, "{}", Some(b""), &[]),
    ];
    for (number, (status, json, body, headers)) in rows.into_iter().enumerate() {
        let key = number.to_string();
        f.call(claim(&key, "a")).await.expect_grant(FIRST);
        let mut in_sql = completion(&key, "a");
        (in_sql.status, in_sql.headers, in_sql.body) = (status, Some(json), body);
        app.complete(&in_sql).await.unwrap();

        let mut expected = response(body.unwrap_or_default());
        expected.status = status;
        expected.headers = headers.iter().copied().map(header).collect();
        let mut retry = complete_without_response(&key);
        retry.response = Some(expected.clone());
        f.call(retry).await.expect_completed(RETENTION);
        for _ in ["cache", "ledger"] {
            let replay = f.call(claim(&key, "b")).await;
            replay.expect_replay(Some(&expected), 1, RETENTION);
            flush(&f.redis).await;
        }
    }
}

#[tokio::test]
async fn text_body_and_response_retention() {
    let (f, app) = start().await;
    let complete = async |key: &str, arguments: &str| {
        let query =
            format!("SELECT claimlock.complete_response('default', '', $1, $2, 201, {arguments})");
        app.query(&query, &[&key, &token("a")]).await
    };
    #[rustfmt::skip]
    let rows: [(_, Option<&[u8]>); 4] = [
        (r#"body => '["27\" screen", "CORP\\nina", "é"]'"#, Some(r#"["27\" screen", "CORP\\nina", "é"]"#.as_bytes())),
        (r"binary_body => '\x00ff'", Some(b"\0\xff")),
        (r"body => '\x00', response_retention => '10 years'", Some(br"\x00")),
        ("body => 'personal', response_retention => '1 ms'", None),
    ];
    for (number, (arguments, body)) in rows.into_iter().enumerate() {
        let key = number.to_string();
        f.call(claim(&key, "a")).await.claimed();
        for invalid in ["body => '', binary_body => ''", "response_retention => '0'"] {
            assert_eq!(complete(&key, invalid).await, sql_error("22023", ""));
        }
        complete(&key, arguments).await.unwrap();
        let again = complete(&key, arguments).await;
        assert_eq!(again, sql_error("CL001", "COMPLETED"));

        app.run("SELECT pg_sleep(0.002)").await;
        flush(&f.redis).await;
        let expected = body.map(|body| StoredResponse {
            headers: Vec::new(),
            ..response(body)
        });
        let replay = f.call(claim(&key, "b")).await;
        replay.expect_replay(expected.as_ref(), 1, RETENTION);
    }
}

#[tokio::test]
async fn ended_claim_can_be_completed() {
    let (f, app) = start().await;
    let grant = f.call(claim("k", "a")).await.claimed();
    assert!(f.end_claim("k", grant.fencing_token).await.ended);
    app.commit_payment("k", "a").await.unwrap();
    f.poll_claim(claim("k", "b")).await.replay();
}

#[tokio::test]
async fn only_the_completing_token_sees_its_own_completion() {
    let (f, app) = start().await;
    for key in ["own", "taken over", "resolved"] {
        f.call(leased(claim(key, "a"), MILLISECOND)).await.claimed();
    }
    app.commit_payment("own", "a").await.unwrap();
    f.poll_claim(claim("taken over", "b")).await.claimed();
    app.commit_payment("taken over", "b").await.unwrap();
    resolve(&f, "resolved", Resolution::Complete(response(b""))).await;

    for (key, expected) in [
        ("own", Some(true)),
        ("taken over", None),
        ("resolved", None),
    ] {
        let completed = f.client().complete(complete(key, "a", b"other")).await;
        let renewed = f.client().renew_claim(renew_claim(key, "a")).await;
        let (
            Some(complete_response::Outcome::Lost(completed)),
            Some(renew_claim_response::Outcome::Lost(renewed)),
        ) = (
            completed.unwrap().into_inner().outcome,
            renewed.unwrap().into_inner().outcome,
        )
        else {
            panic!("{key} is not lost");
        };
        for lost in [completed, renewed] {
            assert_eq!(lost.reason(), LossReason::Completed, "{key}");
            assert_eq!(lost.completed_by_holder, expected, "{key}");
        }
    }
}

#[tokio::test]
async fn lost_claim_fails_with_the_reason() {
    let (f, app) = start().await;
    for key in ["taken over", "forced", "released"] {
        f.call(leased(claim(key, "a"), MILLISECOND)).await.claimed();
    }
    f.poll_claim(claim("taken over", "b")).await.claimed();
    f.call(abandon("released", "a", AbandonEffect::None)).await;
    f.charge("completed").await;
    resolve(&f, "forced", FORGET).await;

    for (key, reason, can_abandon) in [
        ("unknown", "NOT_FOUND", true),
        ("released", "RELEASED", true),
        ("taken over", "TAKEN_OVER", false),
        ("forced", "FORCED", false),
        ("completed", "COMPLETED", false),
    ] {
        let error = sql_error("CL001", reason);
        assert_eq!(app.commit_payment(key, "a").await, error, "{key}");
        let abandoned = app.abandon(key, Some("NONE"), "test").await;
        assert_eq!(abandoned, if can_abandon { Ok(()) } else { error }, "{key}");
    }
    assert_eq!(app.payments().await, [""; 0]);
}

#[tokio::test]
async fn retried_transaction_pays_once() {
    let (f, app) = start().await;
    f.call(claim("k", "a")).await.claimed();
    app.begin_payment("k", "a").await.unwrap();
    app.run("ROLLBACK").await;
    f.call(renew_claim("k", "a")).await.renewed();

    app.commit_payment("k", "a").await.unwrap();
    // As if the response to COMMIT had been lost.
    let again = app.commit_payment("k", "a").await;
    assert_eq!(again, sql_error("CL001", "COMPLETED"));
    assert_eq!(app.payments().await, ["k"]);
}

#[tokio::test]
async fn takeover_rolls_back_the_work() {
    let (f, app) = start().await;
    f.call(leased(claim("k", "a"), 50 * MILLISECOND)).await;
    app.run("BEGIN").await;
    app.pay("k").await;
    f.poll_claim(claim("k", "b")).await.claimed();
    let late = app.complete(&completion("k", "a")).await;
    assert_eq!(late, sql_error("CL001", "TAKEN_OVER"));
    app.run("COMMIT").await;

    app.commit_payment("k", "b").await.unwrap();
    assert_eq!(app.payments().await, ["k"]);
}

#[tokio::test]
async fn repeatable_read_conflicts_with_renewal() {
    let (f, app) = start().await;
    f.call(claim("k", "a")).await.claimed();
    app.run("BEGIN ISOLATION LEVEL REPEATABLE READ").await;
    app.pay("k").await;
    f.call(renew_claim("k", "a")).await.renewed();
    let conflict = app.complete(&completion("k", "a")).await;
    assert_eq!(conflict, sql_error("40001", ""));
    app.run("ROLLBACK").await;
    app.commit_payment("k", "a").await.unwrap();
}

#[tokio::test]
async fn validates_like_the_rpc() {
    let settings = Config {
        max_response_body: 1000,
        max_response_headers: 100,
        ..patient()
    };
    let f = start_with(settings).await;
    let app = Application::connect(ledger_url(&f)).await;
    let limits = "SELECT FROM claimlock.service WHERE max_response_body = 1000 AND max_response_headers = 100";
    wait_for_row(&connect(&f).await, limits).await;
    f.call(claim("k", "a")).await.claimed();

    let (long, body, token) = ("x".repeat(256), [0; 1001], token("a"));
    let headers = |length| format!(r#"{{"name": "{}"}}"#, &long[..length]);
    let (largest_headers, too_large_headers) = (headers(96), headers(97));
    let valid = || completion("k", "a");
    #[rustfmt::skip]
    let invalid_in_both = [
        Completion { tenant: Some("a b"), ..valid() },
        Completion { tenant: Some(&long[..65]), ..valid() },
        Completion { scope: Some("\u{7f}"), ..valid() },
        Completion { scope: Some(&long), ..valid() },
        Completion { key: Some(""), ..valid() },
        Completion { key: Some("a\nb"), ..valid() },
        Completion { key: Some("k\n"), ..valid() },
        Completion { key: Some("\u{e9}"), ..valid() },
        Completion { key: Some(&long), ..valid() },
        Completion { token: Some(token[..15].to_owned()), ..valid() },
        Completion { token: Some(long[..65].to_owned()), ..valid() },
        Completion { token: Some(format!("{token}!")), ..valid() },
        Completion { token: Some(format!("{token}\n")), ..valid() },
        Completion { status: -1, ..valid() },
        Completion { status: 1000, ..valid() },
        Completion { headers: Some(r#"{"": "a"}"#), ..valid() },
        Completion { headers: Some(&too_large_headers), ..valid() },
        Completion { body: Some(&body), ..valid() },
    ];
    #[rustfmt::skip]
    let invalid_in_sql = [
        Completion { tenant: None, ..valid() },
        Completion { scope: None, ..valid() },
        Completion { key: None, ..valid() },
        Completion { token: None, ..valid() },
        Completion { headers: Some("1"), ..valid() },
        Completion { headers: Some("null"), ..valid() },
        Completion { headers: Some(r#"["a"]"#), ..valid() },
        Completion { headers: Some(r#"[["a"]]"#), ..valid() },
        Completion { headers: Some(r#"[["a", 1]]"#), ..valid() },
        Completion { headers: Some(r#"[["a", "b", "c"]]"#), ..valid() },
        Completion { headers: Some(r#"{"a": null}"#), ..valid() },
        Completion { headers: Some(r#"{"a": {"b": "c"}}"#), ..valid() },
        Completion { headers: Some(r#"{"a": [["b"]]}"#), ..valid() },
    ];
    for row in &invalid_in_both {
        let error = f.error(row.to_request()).await;
        assert_eq!(
            error,
            invalid(&error.reason, &[&error.fields[0]]),
            "{row:?}"
        );
    }
    let invalid_parameter = sql_error("22023", "");
    for row in invalid_in_both.iter().chain(&invalid_in_sql) {
        assert_eq!(app.complete(row).await, invalid_parameter, "{row:?}");
    }
    for (key, effect, reason) in [
        ("k", None, ""),
        ("k", Some("MAYBE"), ""),
        ("k", Some("NONE"), &"x".repeat(1025)),
        ("a\nb", Some("NONE"), ""),
    ] {
        let result = app.abandon(key, effect, reason).await;
        assert_eq!(result, invalid_parameter, "{key} {effect:?}");
    }

    let largest = Completion {
        headers: Some(&largest_headers),
        body: Some(&body[1..]),
        status: 999,
        ..valid()
    };
    app.complete(&largest).await.unwrap();
}

#[tokio::test]
async fn encryption_allows_only_a_status() {
    let key = "new AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    let encryptor = claimlock_domain::encryption::Encryptor::with_keys(key).unwrap();
    let f = start_with(Config {
        encryptor,
        ..patient()
    })
    .await;
    let app = Application::connect(ledger_url(&f)).await;
    let is_encrypted = "SELECT FROM claimlock.service WHERE sealing";
    wait_for_row(&connect(&f).await, is_encrypted).await;
    f.call(claim("k", "a")).await.claimed();

    for (headers, body, expected) in [
        (Some(r#"{"a": "b"}"#), None, sql_error("CL002", "")),
        (None, Some(&b"secret"[..]), sql_error("CL002", "")),
        (None, None, Ok(())),
    ] {
        let mut row = completion("k", "a");
        (row.status, row.headers, row.body) = (201, headers, body);
        assert_eq!(app.complete(&row).await, expected);
    }
    let retry = f.call(complete("k", "a", b"")).await;
    retry.expect_completed(RETENTION);
    let replay = f.call(claim("k", "b")).await;
    replay.expect_replay(Some(&response(b"")), 1, RETENTION);
}

#[tokio::test]
async fn duplicates_see_it_before_the_lease_ends() {
    let (f, app) = start().await;
    f.call(long_claim("sql only")).await.claimed();
    app.commit_payment("sql only", "a").await.unwrap();
    // The cache serves the in-flight state for up to 2 s.
    f.call(claim("sql only", "b")).await.in_flight();
    let replay = f.call(waiting_claim("sql only", "b")).await;
    replay.expect_replay(None, 1, RETENTION);

    // Repeating the completion by RPC updates the cache.
    f.call(long_claim("both")).await.claimed();
    let waiter = tokio::spawn(waiting_claim("both", "b").send(f.client()));
    app.commit_payment("both", "a").await.unwrap();
    let retry = f.call(complete_without_response("both")).await;
    retry.expect_completed(RETENTION);
    let replay = f.call(claim("both", "c")).await;
    replay.expect_replay(None, 1, RETENTION);
    assert_eq!(waiter.await.unwrap().unwrap().replay().response, None);
}

#[tokio::test]
async fn role_may_only_complete_and_abandon() {
    let database = Database::create().await;
    let sql = database.connect().await;
    let names = async |query| -> Vec<String> {
        let rows = sql.query(query, &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    };
    let functions =
        "SELECT proname::text FROM pg_proc WHERE pronamespace = 'claimlock'::regnamespace
        AND has_function_privilege('claimlock_application', oid, 'EXECUTE') ORDER BY 1";
    assert_eq!(
        names(functions).await,
        ["abandon", "complete", "complete_response"]
    );

    // The names of compatible migrations are public, so that servers can start with old grants.
    let relations =
        "SELECT relname::text FROM pg_class WHERE relnamespace = 'claimlock'::regnamespace
        AND relkind IN ('r', 'S') AND relname <> 'schema_additions'";
    let relations = names(relations).await;
    assert!(relations.len() > 3, "{relations:?}");
    let app = Application::connect(&database.url()).await;
    for name in relations {
        let result = app
            .query(&format!("SELECT * FROM claimlock.{name}"), &[])
            .await;
        assert_eq!(result, sql_error("42501", ""), "{name}");
    }
}
