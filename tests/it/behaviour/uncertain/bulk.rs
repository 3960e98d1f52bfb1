//! `claims resolve --from` and `claims reconcile`.

use super::*;
use crate::support::program::FILE;
use crate::support::shell::run;
use serde_json::json;
use std::fs;

fn with(claim: &Value, field: &str, value: Value) -> Value {
    let mut claim = claim.clone();
    claim[field] = value;
    claim
}

#[tokio::test]
async fn each_claim_gets_its_own_response_or_only_a_status() {
    let desk = start(settings()).await;
    let own = with(
        &make_uncertain(&desk, "own").await,
        "response",
        json!({"status": 201, "body": "bWluZQ=="}),
    );
    let (bare, changed) = (
        make_uncertain(&desk, "bare").await,
        make_uncertain(&desk, "changed").await,
    );
    holder_completes(&desk, "changed").await;
    // A byte order mark, CRLF, a blank line, indentation, an array and a repeated claim.
    let file = format!("\u{feff}{changed}\r\n\r\n{own:#}\r\n[{bare}, {bare}]");
    fs::write(desk.shell.path("file"), file).unwrap();
    let line = "resolve --from file --complete --status 204 --reason r -o json";

    let planned = claims(&desk, 82, &format!("{line} --dry-run")).await;
    assert_eq!(
        column(&planned, "result"),
        ["changed", "would-complete", "would-complete"]
    );
    assert_eq!(retry(&desk, "own").await, "uncertain");
    let done = claims(&desk, 82, &format!("{line} --yes")).await;
    assert_eq!(
        column(&done, "result"),
        ["changed", "completed", "completed"]
    );
    for (key, expected) in [
        ("own", "201 mine"),
        ("bare", "204 "),
        ("changed", "201 charged"),
    ] {
        assert_eq!(retry(&desk, key).await, expected);
    }
}

#[tokio::test]
async fn a_mistake_in_the_input_changes_nothing() {
    let desk = start(settings()).await;
    let good = make_uncertain(&desk, "k").await;
    let response = |value| with(&good, "response", value).to_string();
    let complete = "--complete --status 200 --yes";
    for (second_line, flags, cause) in [
        (String::new(), "--forget", "--yes"),
        (String::new(), "--complete --yes", "--status"),
        (String::new(), "--complete --yes --body file", "many users"),
        (String::new(), "--complete --yes --header a:b", "many users"),
        ("{\"key\": ".to_owned(), complete, "line 2"),
        ("\"k\"".to_owned(), complete, "line 2"),
        (json!({"key": "k"}).to_string(), complete, "etag"),
        (
            with(&good, "respone", json!({})).to_string(),
            complete,
            "respone",
        ),
        (
            with(&good, "state", json!("CLAIM_STATE_COMPLETED")).to_string(),
            complete,
            "not uncertain",
        ),
        (response(json!({"body": "{}"})), complete, "base64"),
        (response(json!({"status": 201})), complete, "two responses"),
        (
            response(json!({"status": 201})),
            "--forget --yes",
            "needs --complete",
        ),
    ] {
        fs::write(desk.shell.path("file"), format!("{good}\n{second_line}")).unwrap();
        let ran = claims(&desk, 2, &format!("resolve --from file --reason r {flags}")).await;
        assert!(ran.stderr.contains(cause), "{second_line} {flags}: {ran:?}");
    }
    assert_eq!(retry(&desk, "k").await, "uncertain");
}

#[tokio::test]
async fn only_a_clear_verdict_on_an_unchanged_claim_is_applied() {
    const FORGET: &str = r#"echo '{"resolution": "forget", "reason": "none"}'"#;
    let desk = start(settings()).await;
    let late = format!(
        "{FILE} claims resolve $KEY --complete --status 202 --yes --reason r >&2; {FORGET}"
    );
    for (number, (flags, script, code, expected)) in [
        ("", FORGET, 0, "claimed"),
        (
            "",
            r#"echo '{"resolution": "complete", "response": {"status": 201, "body": "b2s="}}'"#,
            0,
            "201 ok",
        ),
        ("", &late, 0, "202 "),
        ("--dry-run", FORGET, 0, "uncertain"),
        ("--min-age 1h", FORGET, 79, "uncertain"),
        (
            "--timeout 200ms",
            &format!("{FORGET}; sleep 100"),
            79,
            "uncertain",
        ),
        ("", &format!("{FORGET}; exit 1"), 79, "uncertain"),
        ("", &format!("{FORGET}; {FORGET}"), 79, "uncertain"),
        ("", "true", 79, "uncertain"),
        ("", r#"echo '["forget", null, null]'"#, 79, "uncertain"),
        ("", r#"echo '{"resolution": "skip"}'"#, 79, "uncertain"),
        ("", r#"echo '{"resolution": "Forget"}'"#, 79, "uncertain"),
        (
            "",
            r#"echo '{"resolution": "skip", "resolution": "forget"}'"#,
            79,
            "uncertain",
        ),
        (
            "",
            r#"echo '{"resolution": "forget", "response": {}}'"#,
            79,
            "uncertain",
        ),
        (
            "",
            r#"echo '{"resolution": "complete", "respone": {}}'"#,
            79,
            "uncertain",
        ),
        (
            "",
            r#"echo '{"resolution": "complete", "response": {"status": 1000}}'"#,
            79,
            "uncertain",
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let key = format!("key-{number:02}");
        make_uncertain(&desk, &key).await;
        let age = if flags.contains("min-age") {
            ""
        } else {
            "--min-age 0s"
        };
        let line = format!("claims reconcile --prefix {key} {age} {flags} -- sh -c");
        let ran = desk
            .shell
            .run(&line, &[&script.replace("$KEY", &key)])
            .await;
        assert_eq!(
            (ran.code, retry(&desk, &key).await.as_str()),
            (code, expected),
            "{script}: {ran:?}"
        );
    }
    claims(&desk, 127, "reconcile -- ./missing").await;
}

#[tokio::test]
async fn an_interrupt_stops_the_command() {
    let desk = start(settings()).await;
    make_uncertain(&desk, "k").await;
    let script = "echo $$ > pid; sleep 100";
    let running = desk
        .shell
        .start("claims reconcile --min-age 0s -- sh -c", &[script]);
    desk.shell.written("pid").await;
    running.signal(nix::sys::signal::Signal::SIGINT);
    // A surviving command would keep standard error open.
    assert_eq!(running.ends().await.code, 130);
}

#[tokio::test]
async fn the_reconciliation_example_works() {
    let desk = start(settings()).await;
    let demo = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/reconcile/demo.sh");
    let mut command = desk.shell.through(demo, &[], "");
    command.env("CLAIMLOCK_BIN", FILE);
    let ran = run(command).await;
    assert!(
        ran.code == 0 && ran.stdout.ends_with("as it should be\n"),
        "{ran:?}"
    );
}
