//! Redis ACLs: missing permissions, and the rules that `doctor --acl` prints.

use super::*;
use crate::support::redis::{as_user, minimal_acl_rules};

/// A Redis with a user `worker`, who has every channel and these rules, and the user's URL.
async fn with_user(rules: &str) -> (RedisServer, String) {
    let args = format!("--user worker on >secret &* {rules}");
    let redis = RedisServer::with(options(&Vec::from_iter(args.split(' ')))).await;
    let url = as_user(&redis.address(), "worker", "secret");
    (redis, url)
}

#[tokio::test]
#[ignore = "make test-stress"]
async fn stress_advice_grants_missing_permission() {
    let (_f, sh) = setup().await;
    for (rules, missing) in [
        ("~cl:* +@all -zadd", "+zadd"),
        ("~cl:* +@all -evalsha", "+evalsha"),
        ("~cl:* +@all -script", "+script|load"),
        ("~cl:* +@all -scan", "+scan"),
        ("~cl:* +@all -time", "+time"),
        ("~cl:* +@all -@write", "+set"),
        ("~app:* +@all", "~cl:*"),
        ("~app:* +@all -hset -pexpireat", "~cl:* +hset +pexpireat"),
        ("%R~cl:* +@all", "~cl:*"),
        ("~cl:* +@all resetchannels", "&cl:w:*"),
        ("~cl:* +@all -publish", "+publish"),
        ("~cl:* +@all -subscribe", "+subscribe"),
    ] {
        let (redis, url) = with_user(rules).await;
        let report = diagnose(&sh, &url).await;
        let advice = format!("ACL SETUSER worker '{}'", missing.replace(' ', "' '"));
        report.has("fail rights", missing, &advice);
        report.has("warn scripts", "", "");

        // Applies the advice as a shell would parse it.
        let advice = report.text("rights", "advice");
        let (_, rest) = advice.split_once("redis-cli ACL SETUSER worker ").unwrap();
        let quoted = rest.split(' ').take_while(|word| word.starts_with('\''));
        let quoted = Vec::from_iter(quoted).join(" ");
        let script = format!("echo {}", quoted.trim_end_matches(|c| c != '\''));
        let mut echo = sh.program("sh");
        echo.args(["-c", &script]);
        let command = format!("ACL SETUSER worker {}", run(echo).await.stdout);
        redis.run(command.trim_end()).await;
        let report = diagnose(&sh, &url).await;
        report.has("ok rights", "worker", "");
        report.has("ok scripts", "", "");
        assert_eq!(redis.dump().await.len(), 0, "{rules}");
    }
}

#[tokio::test]
async fn least_privilege_is_sufficient() {
    let (f, sh) = setup().await;
    assert_serves_every_rpc(&f.service).await;
    let report = diagnose(&sh, &f.redis.url()).await;
    report.has("ok rights", "claimlock", "");
    report.has("ok scripts", "", "");
    report.assert_faults(&[]);

    // The ACL of release 0.1.0.
    f.redis.run("ACL SETUSER claimlock -info").await;
    let report = diagnose(&sh, &f.redis.url()).await;
    report.has("ok rights", "claimlock", "");
    report.has("ok scripts", "", "");
    report.has("warn persistence", "", "+config|get");
    report.has("warn eviction", "", "+config|get");
    assert_eq!(report.output.code, 0, "{report:?}");
}

#[tokio::test]
async fn printed_acl_matches_user_and_database() {
    let (_f, sh) = setup().await;
    let (redis, url) = with_user("allkeys +@all").await;
    let default = sh.stdout(0, "doctor --acl").await;
    assert!(default.trim_end().ends_with(&minimal_acl_rules().join(" ")));
    for (flag, user) in [
        ("--redis-user payments", "payments"),
        (&format!("--redis-url {url}"), "worker"),
    ] {
        let acl = sh.stdout(0, &format!("doctor --acl {flag}")).await;
        assert_eq!(acl, default.replacen("claimlock", user, 1));
    }

    let url = format!("{url}&db=1");
    let acl = sh.run("doctor --acl --redis-url", &[&url]).await.stdout;
    assert_contains(&acl, &[" +select "]);
    redis.run(acl.replace("PASSWORD", "secret").trim()).await;
    diagnose(&sh, &url).await.has("ok rights", "worker", "");
    let users: Vec<String> = redis.query("ACL LIST").await;
    let worker = users.iter().find(|user| user.starts_with("user worker "));
    assert_contains(worker.unwrap(), &["-@all"]);

    redis.run("ACL SETUSER worker -select").await;
    let report = diagnose(&sh, &url).await;
    report.has("fail store", "database", "+select");
}

#[tokio::test]
async fn managed_redis_acl_is_not_a_failure() {
    let (_f, sh) = setup().await;
    for (rules, warns) in [("~* +@all -config", false), ("~* +@all -@dangerous", true)] {
        let (_redis, url) = with_user(rules).await;
        let report = diagnose(&sh, &url).await;
        report.has("ok version", "", "");
        report.has("ok role", "primary", "");
        assert_eq!(report.output.code, 0, "{report:?}");
        assert!(report.faults().iter().all(|f| f.starts_with("warn")));
        assert_eq!(!report.faults().is_empty(), warns, "{report:?}");
    }
}
