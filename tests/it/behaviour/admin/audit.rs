//! Every operator action writes one audit line: who, what, why, before and after.

use super::*;
use crate::support::eventually;
use crate::support::listings::*;
use crate::support::logs::Logs;
use crate::support::program::Program;
use crate::support::proxy::{Mode, Proxy, Upstream};
use crate::support::redis::RedisServer;
use crate::support::service::{Admin, store_timeout};
use resolve_claim_request::Resolution;
use serde_json::{Value, json};

const AUDIT: &str = "claimlock::audit";
const REASON: &str = "ticket 42:\n\"stuck\" since noon";

/// Asserts that there are `count` lines and that the last has these fields. Returns that line.
#[track_caller]
fn last_line(logs: &Logs, count: usize, fields: Value) -> Value {
    let mut lines = logs.of(AUDIT);
    assert_eq!(lines.len(), count, "{lines:#?}");
    let line = lines.pop().unwrap();
    assert_eq!(line["level"], "INFO");
    assert_eq!(line["why"], REASON);
    assert_contains(&line["who"], &["127.0.0.1:", "tonic"]);
    for (field, value) in fields.as_object().unwrap() {
        assert_eq!(&line[field], value, "{field} in {line}");
    }
    line
}

#[track_caller]
fn assert_contains(field: &Value, parts: &[&str]) {
    for part in parts {
        assert!(field.as_str().unwrap().contains(part), "{part} in {field}");
    }
}

fn resolution(key: &str, fencing_token: i64, how: Resolution) -> ResolveClaimRequest {
    let mut request = calls::resolve_claim(key, fencing_token).reason(REASON);
    request.resolution = Some(how);
    request
}

#[behaviour(claims)]
async fn resolutions(f: &mut Fixture) {
    let logs = Logs::capture();
    let request = claim("k", "a").tenant("acme").scope("shop 7");
    let fence = grant(f, request).await.fencing_token;
    let resolve = async |fence, how| {
        let request = resolution("k", fence, how).tenant("acme").scope("shop 7");
        let response = f.admin().resolve_claim(request).await;
        response.ok().map(|response| response.into_inner().resolved)
    };

    assert_eq!(resolve(fence, FORGET).await, Some(false));
    let live = format!(
        "state=in_flight attempt=1 fencing_token={fence} holder='holder a' \
         operation='POST /v1/charges' response=none taken_over=no"
    );
    let fields = json!({"what": "resolve_claim", "done": "no", "before": live, "after": live});
    last_line(&logs, 1, fields);

    let completion = complete("k", "a", b"first");
    f.call(completion.tenant("acme").scope("shop 7")).await;
    let mut before = "response_status=201 response_bytes=5";
    for (count, how, name, after) in [
        (
            2,
            complete_manually(),
            "complete",
            "response_status=201 response_bytes=6",
        ),
        (3, ERASE, "erase_response", "response=none"),
        (4, FORGET, "forget", "state=absent"),
    ] {
        assert_eq!(resolve(fence, how).await, Some(true));
        let fields = json!({
            "what": "resolve_claim", "done": "yes", "resolution": name,
            "tenant": "acme", "scope": "shop 7", "key": "k", "fencing_token": fence,
        });
        let line = last_line(&logs, count, fields);
        let fence = format!("fencing_token={fence}");
        let parts = [before, "state=completed", "operation='POST", &fence];
        assert_contains(&line["before"], &parts);
        assert_contains(&line["after"], &[after]);
        before = after;
    }

    assert_eq!(resolve(fence, FORGET).await, Some(false));
    // An invalid request writes no line.
    assert_eq!(resolve(0, FORGET).await, None);
    last_line(&logs, 5, json!({"done": "no", "before": "state=absent"}));
}

#[behaviour(claims)]
async fn ending_a_claim(f: &mut Fixture) {
    let logs = Logs::capture();
    let fence = grant(f, claim("k", "a")).await.fencing_token;
    for (count, fencing_token, done, suffix) in
        [(1, fence + 1, "no", ""), (2, fence, "yes", " ended=yes")]
    {
        let request = calls::end_claim("k", fencing_token).reason(REASON);
        f.admin().end_claim(request).await.unwrap();
        let fields =
            json!({"what": "end_claim", "done": done, "key": "k", "fencing_token": fencing_token});
        let line = last_line(&logs, count, fields);
        let before = line["before"].as_str().unwrap();
        assert_eq!(line["after"], format!("{before}{suffix}"));
    }
}

#[behaviour(claims)]
async fn states_have_their_api_names(f: &mut Fixture) {
    let logs = Logs::capture();
    for (count, state, name) in [
        (1, State::FailedStrict, "uncertain"),
        (2, State::Failed, "lease_over"),
        (3, State::Abandoned, "abandoned"),
    ] {
        let fence = prepare(f, name, state).await.fencing_token;
        let request = resolution(name, fence, FORGET);
        f.admin().resolve_claim(request).await.unwrap();
        let line = last_line(&logs, count, json!({"done": "yes"}));
        assert_contains(&line["before"], &[&format!("state={name} ")]);
    }
}

fn force_release(resource: &str) -> ForceReleaseLockRequest {
    calls::force_release(resource).reason(REASON)
}

#[behaviour(locks, shared)]
async fn forced_releases(f: &mut Fixture) {
    let logs = Logs::capture();
    let first = f.call(share("r", "a", 0)).await.acquired().fencing_token;
    f.call(share("r", "b", 0)).await.acquired();
    for (count, fence, released, holder, done) in [
        (1, first, 1, "holder='holder a'", "yes"),
        (2, first, 0, "holders=none", "no"),
        (3, 0, 1, "holder='holder b'", "yes"),
        (4, 0, 0, "holders=none", "no"),
    ] {
        let mut request = force_release("r");
        request.fencing_token = fence;
        let response = f.admin().force_release_lock(request).await.unwrap();
        assert_eq!(response.into_inner().released_holders, released);
        let fields = json!({
            "what": "force_release_lock", "done": done, "after": format!("released_holders={released}"),
            "tenant": "default", "resource": "r", "fencing_token": fence,
        });
        let line = last_line(&logs, count, fields);
        assert_contains(&line["before"], &[holder]);
        if released > 0 {
            assert_contains(&line["before"], &[" mode=shared held_for="]);
        }
    }
    let invalid = force_release("r").reason("");
    f.admin().force_release_lock(invalid).await.unwrap_err();
    assert_eq!(logs.of(AUDIT).len(), 4);
}

#[behaviour(claims)]
async fn reads_are_not_audited(f: &mut Fixture) {
    let logs = Logs::capture();
    grant(f, claim("k", "a")).await;
    f.get_claim("k").await.unwrap();
    f.get_lock("r").await;
    list_claims(f, claims_page(0, "")).await;
    list_locks(f, locks_page(0, "")).await;
    assert!(logs.of(AUDIT).is_empty());
}

/// The replies are lost, so the line is written after the store timeout, when both callers have gone.
#[behaviour(locks, redis_locks, single_node)]
async fn written_after_cancel_or_deadline(f: &mut Fixture) {
    let logs = Logs::capture();
    let proxy = Proxy::start(Upstream::Unix(f.redis.socket_path()));
    let settings = store_timeout(4 * SECOND);
    let service = f.serve_at(&proxy.redis_url(), settings).await;
    for resource in ["cancelled", "expired"] {
        f.call(acquire(resource, "a")).await.acquired();
    }
    let (mut admin, mut second) = (service.admin().await, service.admin().await);
    proxy.set(Mode::SwallowReplies).await;
    let released = async |resource| {
        let is_free = async || f.holders(resource).await.is_empty().then_some(());
        eventually("the release", is_free).await;
    };

    let cancel = async {
        tokio::select! {
            result = admin.force_release_lock(force_release("cancelled")) => panic!("{result:?}"),
            () = released("cancelled") => {}
        }
    };
    let mut request = tonic::Request::new(force_release("expired"));
    request.set_timeout(3 * SECOND);
    let ((), result) = tokio::join!(cancel, second.force_release_lock(request));
    result.unwrap_err();
    released("expired").await;

    let written = async || (logs.of(AUDIT).len() >= 2).then_some(());
    eventually("both audit lines", written).await;
    let unknown = json!({"done": "unknown", "before": null, "after": null});
    last_line(&logs, 2, unknown);
    assert_eq!(logs.of(AUDIT)[0]["done"], "unknown");
}

#[tokio::test]
async fn written_with_logging_off() {
    let redis = RedisServer::start().await;
    let program = Program::serve(&redis.url(), &["--log-level=off", "--log-format=json"]).await;
    let mut admin = Admin::new(program.channel().await);
    admin.force_release_lock(force_release("r")).await.unwrap();
    // Parsing fails unless the log is this one line.
    let line: Value = serde_json::from_str(&program.log()).unwrap();
    assert_eq!(line["target"], AUDIT);
    assert_eq!(line["why"], REASON);
}
