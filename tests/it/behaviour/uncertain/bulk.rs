//! `claims resolve --from` and `claims reconcile`.

use super::*;
use crate::support::shell::run;
use serde_json::json;

fn with(claim: &Value, field: &str, value: Value) -> Value {
    let mut claim = claim.clone();
    claim[field] = value;
    claim
}

#[behaviour(claims)]
async fn response_per_claim(f: &mut Fixture) {
    let cli = Cli::of(&f.service);
    let read = async |key| {
        make_uncertain(f, key).await;
        cli.get(key).await
    };
    let response = json!({"status": 201, "body": "bWluZQ=="});
    let own = with(&read("own").await, "response", response);
    let (bare, changed) = (read("bare").await, read("changed").await);
    holder_completes(f, "changed").await;
    // A byte order mark, CRLF, a blank line, indentation, an array and a duplicate.
    let input = format!("\u{feff}{changed}\r\n\r\n{own:#}\r\n[{bare}, {bare}]");
    cli.write("file", input);
    let line = "--from file --complete --status 204 -o json";

    for (flag, result, replay) in [
        ("--dry-run", "would-complete", "uncertain"),
        ("--yes", "completed", "201 mine"),
    ] {
        let ran = cli.resolve(82, &format!("{line} {flag}")).await;
        assert_eq!(column(&ran, "result"), ["changed", result, result]);
        assert_eq!(retry(f, "own").await, replay);
    }
    assert_eq!(retry(f, "bare").await, "204 ");
    assert_eq!(retry(f, "changed").await, "201 charged");
}

#[tokio::test]
async fn invalid_input_changes_nothing() {
    let f = Fixture::start(Backend::Redis).await;
    let cli = Cli::of(&f.service);
    make_uncertain(&f, "k").await;
    let good = cli.get("k").await;
    let set = |field, value| with(&good, field, value).to_string();
    let misspelled = set("respone", json!({}));
    let completed = set("state", json!("CLAIM_STATE_COMPLETED"));
    let bad_body = set("response", json!({"body": "{}"}));
    let response = set("response", json!({"status": 201}));
    let live = set("tenant", json!("live"));
    let forget = set("resolution", json!("forget"));
    let complete = "--complete --status 200 --yes";
    for (second_line, flags, cause) in [
        ("", "--forget", "--yes"),
        ("", "--complete --yes", "--status"),
        ("", "--complete --yes --body file", "many users"),
        ("", "--complete --yes --header a:b", "many users"),
        (r#"{"key": "#, complete, "line 2"),
        (r#""k""#, complete, "line 2"),
        (r#"{"key": "k"}"#, complete, "etag"),
        (&misspelled, complete, "respone"),
        (&completed, complete, "not uncertain"),
        (&bad_body, complete, "base64"),
        (&response, complete, "two responses"),
        (&response, "--forget --yes", "needs --complete"),
        (&forget, complete, "only complete"),
        (&live, "--forget --yes --tenant default", "tenant live"),
        (&live, "--extend 1h --dry-run --tenant default", "line 2"),
    ] {
        cli.write("file", format!("{good}\n{second_line}"));
        let ran = cli.resolve(2, &format!("--from file {flags}")).await;
        assert!(ran.stderr.contains(cause), "{second_line} {flags}: {ran:?}");
    }
    assert_eq!(retry(&f, "k").await, "uncertain");

    cli.write("file", good);
    let line = "claims resolve --from file --forget --yes --reason r";
    let ran = cli
        .0
        .run_with_env(line, "CLAIMLOCK_TENANT", "staging")
        .await;
    assert!(ran.code == 0 && ran.stderr.contains("staging"), "{ran:?}");
}

#[tokio::test]
async fn plain_response_fields() {
    let body = r#"{"n":123456789012345678901234567890,"a":1.10}"#;
    let (header, field) = (r#""valueText":"abcd""#, format!(r#""bodyJson":{body}"#));
    assert_stored(header, &field, [b"application/json", b"abcd"], body).await;
}

/// Completes claims from a file and from a verdict, with a plain content type and a second header.
async fn assert_stored(header: &str, body_field: &str, expected: [&[u8]; 2], body: &str) {
    let f = Fixture::start(Backend::Redis).await;
    let cli = Cli::of(&f.service);
    let headers = format!(
        r#"[{{"name":"content-type","value":"application/json"}},{{"name":"x",{header}}}]"#
    );
    let fields =
        format!(r#""resolution":"complete","response":{{"headers":{headers},{body_field}}}"#);
    make_uncertain(&f, "line").await;
    let etag = &cli.get("line").await["etag"];
    cli.write(
        "file",
        format!(r#"[{{"key":"line","etag":{etag},{fields}}}]"#),
    );
    cli.resolve(0, "--from file --complete --yes --tenant default")
        .await;
    make_uncertain(&f, "verdict").await;
    cli.run(0, &format!("reconcile --min-age 0s -- echo {{{fields}}}"))
        .await;
    for key in ["line", "verdict"] {
        let response = f.call(claim(key, "b")).await.replay().response.unwrap();
        assert_eq!(response.body, body);
        let values = Vec::from_iter(response.headers.into_iter().map(|h| h.value));
        assert_eq!(values, expected);
    }
}

const FORGET: &str = r#"echo '{"resolution": "forget", "reason": "none"}'"#;

/// Reconciles a new uncertain claim with a script, and asserts the exit code and what a retry gets.
async fn reconcile(f: &Fixture, flags: &str, script: &str, code: i32, expected: &str) {
    let key = format!("key-{:032x}", rand::random::<u128>());
    make_uncertain(f, &key).await;
    let line = format!("claims reconcile --prefix {key} {flags} -- sh -c");
    let shell = Shell::new(f.service.grpc);
    let ran = shell.run(&line, &[&script.replace("$KEY", &key)]).await;
    assert_eq!(ran.code, code, "{script}: {ran:?}");
    assert_eq!(retry(f, &key).await, expected, "{script}: {ran:?}");
}

#[behaviour(claims)]
async fn verdict_applies_if_unchanged(f: &mut Fixture) {
    let complete =
        r#"echo '{"resolution": "complete", "response": {"status": 201, "body": "b2s="}}'"#;
    let late = format!(
        "{FILE} claims resolve $KEY --complete --status 202 --yes --reason r >&2; {FORGET}"
    );
    for (flags, script, code, expected) in [
        ("--min-age 0s", FORGET, 0, "claimed"),
        ("--min-age 0s", complete, 0, "201 ok"),
        ("--min-age 0s", &late, 0, "202 "),
        ("--min-age 0s --dry-run", FORGET, 0, "uncertain"),
        ("--min-age 1h", FORGET, 79, "uncertain"),
    ] {
        reconcile(f, flags, script, code, expected).await;
    }
}

#[tokio::test]
async fn unclear_verdict_is_ignored() {
    let f = Fixture::start(Backend::Redis).await;
    let hangs = format!("{FORGET}; sleep 100");
    reconcile(&f, "--min-age 0s --timeout 200ms", &hangs, 79, "uncertain").await;
    for script in [
        &format!("{FORGET}; exit 1"),
        &format!("{FORGET}; {FORGET}"),
        "true",
        r#"echo '["forget", null, null]'"#,
        r#"echo '{"resolution": "skip"}'"#,
        r#"echo '{"resolution": "Forget"}'"#,
        r#"echo '{"resolution": "skip", "resolution": "forget"}'"#,
        r#"echo '{"resolution": "forget", "response": {}}'"#,
        r#"echo '{"resolution": "complete", "respone": {}}'"#,
        r#"echo '{"resolution": "complete", "response": {"status": 1000}}'"#,
    ] {
        reconcile(&f, "--min-age 0s", script, 79, "uncertain").await;
    }
    Cli::of(&f.service).run(127, "reconcile -- ./missing").await;
}

#[tokio::test]
async fn interrupt_kills_script() {
    let f = Fixture::start(Backend::Redis).await;
    make_uncertain(&f, "k").await;
    let shell = Shell::new(f.service.grpc);
    let script = "echo $$ > pid; sleep 100";
    let running = shell.start("claims reconcile --min-age 0s -- sh -c", &[script]);
    shell.wait_for_file("pid").await;
    running.signal(nix::sys::signal::Signal::SIGINT);
    // A surviving script would keep standard error open.
    assert_eq!(running.wait().await.code, 130);
}

#[behaviour(claims)]
async fn reconcile_example(f: &mut Fixture) {
    let demo = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/reconcile/demo.sh");
    let shell = Shell::new(f.service.grpc);
    let mut command = shell.through(demo, &[], "");
    command.env("CLAIMLOCK_BIN", FILE);
    let ran = run(command).await;
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.stdout.ends_with("as it should be\n"), "{ran:?}");
}
