//! `claimlock claims`.

use super::*;
use crate::support::builders::SetLease as _;
use crate::support::claims::strict_claim;
use crate::support::filling::claim_all;
use crate::support::requests::response;
use serde_json::Value;

/// Leaves an uncertain claim, and returns its fencing token.
async fn uncertain(f: &mut Fixture, key: &str) -> String {
    let mut request = claim(key, "a");
    request.set_on_lease_over(LeaseOverPolicy::MarkUncertain);
    let fencing_token = f.call(request).await.claimed().fencing_token;
    f.advance(HOUR);
    fencing_token.to_string()
}

#[tokio::test]
async fn list_table() {
    let (f, sh) = setup().await;
    let mut scoped = claim("a-rather-long-key", "a");
    scoped.scope = "shop".to_owned();
    f.call(scoped).await.claimed();
    f.call(claim("k", "b")).await.claimed();
    f.call(complete("k", "b", b"done")).await;

    let table = sh.stdout(0, "claims ls").await;
    let mut rows = rows(&table);
    rows[1..].sort_unstable();
    let [header, live, done] = &rows[..] else {
        panic!("{table}");
    };
    assert_eq!(header, "KEY|SCOPE|TENANT|STATE|ATTEMPT|LEASE|AGE|HOLDER");
    let live: Vec<_> = live.split('|').collect();
    let expected = ["a-rather-long-key", "shop", "default", "in-flight", "1"];
    assert_eq!(live[..5], expected);
    assert!(live[5].ends_with('s') && live[7] == "holder a", "{table}");
    assert!(done.starts_with("k|-|default|completed|1|-|"), "{table}");
    for line in table.lines().skip(1) {
        assert_eq!(line.find("default"), table.find("TENANT"), "{table}");
    }
}

#[tokio::test]
async fn list_filters() {
    let (mut f, sh) = setup().await;
    uncertain(&mut f, "a-stale").await;
    let mut foreign = claim("a-other", "a");
    foreign.tenant = "other".to_owned();
    for request in [claim("a-live", "a"), claim("b-live", "a"), foreign] {
        f.call(request).await.claimed();
    }
    for (flags, expected) in [
        ("", "a-live a-stale b-live"),
        ("--state uncertain", "a-stale"),
        ("--state in-flight", "a-live b-live"),
        ("--prefix a-", "a-live a-stale"),
        ("--tenant other", "a-other"),
        ("--all-tenants", "a-live a-other a-stale b-live"),
        ("--all-tenants --tenant other --prefix a-l", "a-live"),
    ] {
        let keys = listed(&sh, &format!("claims ls {flags}"), "key").await;
        assert_eq!(keys.join(" "), expected, "{flags}");
    }
    assert_eq!(listed(&sh, "claims ls --limit 2", "key").await.len(), 2);
    let empty = sh.fails(0, "claims ls --state abandoned", &[]).await;
    assert_eq!(empty.stderr.lines().count(), 1, "{empty:?}");
    sh.exits(2, "claims ls --state lost").await;
}

#[tokio::test]
async fn list_pagination() {
    let (f, sh) = setup().await;
    let keys: Vec<_> = (0..1034).map(|n| format!("key-{n:04}")).collect();
    claim_all(&f.client(), keys.iter().cloned()).await;
    assert_eq!(listed(&sh, "claims ls", "key").await, keys);
    let table = sh.stdout(0, "claims ls").await;
    assert_eq!(table.matches("KEY").count(), 1);
    assert!(table.lines().count() > keys.len());
    let running = listed(&sh, "claims ls --state in-flight", "key").await;
    assert_eq!(running, keys);
    let limited = sh.exits(0, "claims ls --limit 700").await;
    assert_eq!(limited.stdout.lines().count(), 701);
}

#[tokio::test]
async fn control_characters_are_escaped() {
    let (f, sh) = setup().await;
    let mut request = claim("k", "a");
    request.holder = "\u{1b}[2Jme\nk2  -  default  completed".to_owned();
    request.operation = "\u{7}".to_owned();
    f.call(request).await.claimed();
    for line in ["claims ls", "claims get k"] {
        let table = sh.stdout(0, line).await;
        assert_contains(&table, &["\\u{1b}[2Jme\\nk2"]);
        assert!(!table.contains(['\u{1b}', '\u{7}']), "{table:?}");
    }
}

#[tokio::test]
async fn get_prints_every_field() {
    let (mut f, sh) = setup().await;
    let fencing_token = uncertain(&mut f, "k").await;
    let table = sh.stdout(0, "claims get k").await;
    let expected = format!(
        "tenant|default,scope|-,key|k,operation|POST /v1/charges,state|uncertain,attempt|1,\
         fencing token|{fencing_token},holder|holder a,on lease over|mark uncertain,\
         completed at|-,taken over|no,abandon reason|-,trace id|-"
    );
    assert_rows(&table, &Vec::from_iter(expected.split(',')));
    assert_eq!(table.lines().count(), 20, "{table}");
    let json = sh.exits(0, "claims get k -o json").await.json();
    assert_eq!(json["fencingToken"], fencing_token);

    let unknown = sh.fails(66, "claims get k --scope other", &[]).await;
    assert_eq!(unknown.stderr.lines().count(), 1, "{unknown:?}");
}

#[tokio::test]
async fn complete_then_erase_response() {
    let (mut f, sh) = setup().await;
    uncertain(&mut f, "k").await;
    sh.write("body", "stored");
    let line = "claims resolve k --complete --status 201 --body body --reason paid --yes";
    let completed = sh.exits(0, line).await;
    assert!(completed.stderr.contains("do not create its order by hand"));
    let table = completed.stdout;
    assert_eq!(rows(&table)[0], "RESOLVED|BEFORE|AFTER");
    assert_rows(&table, &["state|uncertain|completed", "response bytes|0|6"]);
    let replay = f.call(claim("k", "b")).await.replay();
    assert_eq!(replay.response, Some(response(b"stored")));

    let line = "claims resolve k --erase-response --reason gdpr --yes -o json";
    let erased = sh.exits(0, line).await.json();
    assert_eq!(erased["resolved"], true);
    assert_eq!(erased["before"]["responseBytes"], "6");
    assert_eq!(erased["after"]["responseBytes"], Value::Null);
    assert_eq!(f.call(claim("k", "b")).await.replay().response, None);
}

#[tokio::test]
async fn forget_by_fencing_token() {
    let (mut f, sh) = setup().await;
    let token = uncertain(&mut f, "k").await;
    let line = format!("claims resolve k --forget --reason none --fencing-token {token}");
    assert_contains(&sh.exits(0, &line).await.stdout, &["uncertain", &token]);
    let next = f.call(claim("k", "b")).await.claimed().fencing_token;
    sh.fails(82, &line, &[&next.to_string()]).await;
}

#[tokio::test]
async fn rejected_resolve_changes_nothing() {
    let (mut f, sh) = setup().await;
    let current = uncertain(&mut f, "k").await;
    let live = f.call(claim("live", "a")).await.claimed().fencing_token;
    let by_token = format!("live --forget --fencing-token {live}");
    let json = "--header Content-Type:application/problem+json;charset=utf-8";
    sh.write("text", "{'id': 7}");
    let header = r#"{"name": "content-type", "valueText": "application/json"}"#;
    let response = format!(r#"{{"headers": [{header}], "bodyText": "paid"}}"#);
    sh.write(
        "lines",
        format!(r#"{{"key": "k", "etag": "e", "response": {response}}}"#),
    );
    let before = f.redis.dump().await;
    for (arguments, code, message) in [
        ("live --forget --yes", 82, "claimlock claims end live"),
        (&by_token, 82, "lease"),
        ("k --erase-response --yes", 82, "response"),
        ("k --forget --fencing-token 1", 82, current.as_str()),
        ("missing --forget --yes", 66, ""),
        ("k --forget", 2, "--yes"),
        ("k --yes", 2, "--complete"),
        ("k --forget --complete --yes", 2, "cannot be used with"),
        ("k --forget --status 201 --yes", 2, "cannot be used with"),
        ("k --complete --value 1 --status 201", 2, "cannot be used"),
        ("k --forget --value 1 --yes", 2, "cannot be used with"),
        ("k --complete --value text --yes", 2, "not JSON"),
        (&format!("k --complete --body text {json} --yes"), 2, "JSON"),
        ("--from lines --complete --yes", 2, "not JSON"),
        ("--from lines --complete --value 1 --yes", 2, "many users"),
    ] {
        let line = format!("claims resolve {arguments} --reason test");
        sh.fails(code, &line, &[message]).await;
    }
    let line = format!("claims resolve {by_token} --reason test -o json");
    assert_eq!(sh.exits(82, &line).await.json()["resolved"], false);
    let line = "claims resolve k --forget --yes";
    sh.fails(2, line, &["--reason"]).await;
    assert_eq!(sh.run(line, &["--reason", " "]).await.code, 2);
    assert_eq!(f.redis.dump().await, before);
}

#[tokio::test]
async fn find_end_and_resolve_a_hung_claim() {
    let (mut f, sh) = setup().await;
    for key in ["hung", "b", "a", "z"] {
        f.call(strict_claim(key, "a").lease(HOUR)).await.claimed();
    }
    let oldest = rows(&sh.stdout(0, "claims ls --state in-flight --limit 2").await);
    assert!(oldest[0].ends_with("|HOLDER|TRACE ID"), "{oldest:?}");
    let keys = oldest[1..].iter().map(|row| row.split('|').next().unwrap());
    assert_eq!(Vec::from_iter(keys), ["hung", "b"]);

    let ended = sh.stdout(0, "claims end hung --reason stuck --yes").await;
    assert_contains(&ended, &["expires in 59m", "uncertain"]);
    let shown = sh.stdout(0, "claims get hung").await;
    assert_rows(&shown, &["state|in-flight,ended", "abandon reason|stuck"]);
    assert_contains(&sh.stdout(0, "claims ls").await, &["in-flight,ended"]);
    let forget = "claims resolve hung --forget --reason none --yes";
    sh.fails(82, forget, &["it was ended", "59m"]).await;
    f.advance(HOUR);
    sh.exits(0, forget).await;
}

#[tokio::test]
async fn rejected_end_changes_nothing() {
    let (f, sh) = setup().await;
    let live = f.call(claim("live", "a")).await.claimed().fencing_token;
    f.call(claim("done", "a")).await.claimed();
    f.call(complete("done", "a", b"")).await;
    let before = f.redis.dump().await;
    for (arguments, code, message) in [
        ("live --fencing-token 1", 82, &*live.to_string()),
        ("done --yes", 82, "completed"),
        ("live --scope other --yes", 66, "not found"),
        ("live", 2, "--yes"),
    ] {
        let line = format!("claims end {arguments} --reason test");
        sh.fails(code, &line, &[message]).await;
    }
    sh.fails(2, "claims end live --yes", &["--reason"]).await;
    assert_eq!(f.redis.dump().await, before);

    let line = format!("claims end live --fencing-token {live} --reason test -o json");
    let result = sh.exits(0, &line).await.json();
    assert_eq!(result["ended"], true);
    assert_eq!(result["after"]["endedByOperator"], true);
}
