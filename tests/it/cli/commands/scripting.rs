//! The subcommands that make one RPC each, for scripts.

use super::*;
use serde_json::{Value, json};

const A: &str = "--token worker-1-attempt-1";
const B: &str = "--token worker-2-attempt-1";

async fn call(sh: &Shell, code: i32, line: &str) -> Value {
    sh.exits(code, line).await.json()
}

#[tokio::test]
async fn claim_complete_replay() {
    let (_f, sh) = setup().await;
    sh.write("request", r#"{"b": 1, "a": 2}"#);
    sh.write("same", r#"{"a":2,"b":1}"#);
    sh.write("other", r#"{"a":3}"#);
    let claimed = &call(&sh, 0, &format!("claim k {A} --json-body request")).await["claimed"];
    assert_eq!(claimed["claimToken"], "worker-1-attempt-1");
    assert_eq!(claimed["attempt"], "1");
    let in_flight = call(&sh, 75, "claim k --json-body same --holder b").await;
    assert_eq!(in_flight["inFlight"]["attempt"], "1");
    let mismatch = call(&sh, 65, "claim k --json-body other").await;
    assert_eq!(mismatch, json!({"mismatch": {}}));
    let renewed = call(&sh, 0, &format!("renew claim k {A} --lease 1h")).await;
    assert_eq!(renewed["renewed"]["fencingToken"], claimed["fencingToken"]);

    sh.write("body", [0, 255]);
    let line = format!("complete k {A} --status 201 --body body --header");
    let completed = sh.run(&line, &["content-type: application/json"]).await;
    assert_eq!(completed.code, 0, "{completed:?}");
    let replay = call(&sh, 80, "claim k --json-body same").await;
    let header = json!({"name": "content-type", "value": "YXBwbGljYXRpb24vanNvbg=="});
    let response = json!({"status": 201, "body": "AP8=", "headers": [header]});
    assert_eq!(replay["replay"]["response"], response);
    let late = call(&sh, 76, &format!("complete k {B}")).await;
    assert_eq!(late["lost"]["reason"], "LOSS_REASON_COMPLETED");
}

#[tokio::test]
async fn abandon_effects() {
    let (_f, sh) = setup().await;
    sh.exits(0, &format!("claim k {A}")).await;
    let abandoned = call(&sh, 0, &format!("abandon k {A} --effect none")).await;
    assert_eq!(abandoned, json!({"abandoned": {}}));
    sh.exits(76, &format!("claim k {A}")).await;

    let claimed = call(&sh, 0, &format!("claim k {B} --uncertain")).await;
    assert_eq!(claimed["claimed"]["attempt"], "2");
    let line = format!("abandon k {B} --effect unknown --reason timeout");
    sh.exits(0, &line).await;
    sh.exits(79, "claim k").await;
    let line = "abandon k --token unknown-token-0001 --effect none";
    sh.exits(76, line).await;
}

#[tokio::test]
async fn acquire_renew_release() {
    let (_f, sh) = setup().await;
    sh.exits(0, &format!("acquire r {A} --holder a")).await;
    let again = call(&sh, 0, &format!("acquire r {A}")).await;
    assert_eq!(again["acquired"]["alreadyHeld"], true);
    let held = call(&sh, 75, "acquire r").await;
    assert_eq!(held["held"]["holders"][0]["holder"], "a");
    sh.exits(0, &format!("renew lock r {A}")).await;
    sh.exits(76, &format!("renew lock r {B}")).await;
    sh.exits(76, &format!("release r {B}")).await;
    for _ in 0..2 {
        let released = call(&sh, 0, &format!("release r {A}")).await;
        assert_eq!(released, json!({"released": {"freeIn": "0s"}}));
    }
    sh.exits(76, &format!("acquire r {A}")).await;
}

#[tokio::test]
async fn generated_token_is_printed() {
    let (_f, sh) = setup().await;
    let claimed = call(&sh, 0, "claim k").await;
    let token = claimed["claimed"]["claimToken"].as_str().unwrap();
    sh.exits(0, &format!("complete k --token {token}")).await;
}

#[tokio::test]
async fn table_output() {
    let (_f, sh) = setup().await;
    let table = sh.stdout(0, &format!("claim k -o table {A}")).await;
    let start = "claimed\n  attempt         1\n  claim token     worker-1-attempt-1\n";
    assert!(table.starts_with(start), "{table}");
}

#[tokio::test]
async fn body_from_stdin() {
    let (_f, sh) = setup().await;
    for (body, code) in [("a", 0), ("a", 75), ("b", 65)] {
        let command = sh.command("claim k --body -", &[]);
        assert_eq!(run_with_stdin(command, body).await.code, code);
    }
}
