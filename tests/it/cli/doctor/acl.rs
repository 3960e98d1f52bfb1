//! A user of Redis that lacks a right.

use super::{Healthy, diagnose, redis_with};
use crate::support::calls::{Clients, each_call};
use crate::support::redis::{RedisServer, as_user};
use crate::support::shell::Ran;
use std::process::Command;
use tonic::Code;

/// A server with a user of these rights, and the URL that the user connects by.
async fn with_user(rules: &[&str]) -> (RedisServer, String) {
    let user = ["--user", "worker", "on", ">secret"];
    let redis = redis_with(&[&user[..], rules].concat()).await;
    let url = as_user(&redis.address(), "worker", "secret");
    (redis, url)
}

#[tokio::test]
async fn stress_a_right_that_is_missing_is_named_and_its_rule_mends_it() {
    let pair = Healthy::start().await;
    for (rules, missing) in [
        (&["~cl:*", "+@all", "-zadd"][..], "+zadd"),
        (&["~cl:*", "+@all", "-evalsha"], "+evalsha"),
        (&["~cl:*", "+@all", "-script"], "+script|load"),
        (&["~cl:*", "+@all", "-scan"], "+scan"),
        (&["~cl:*", "+@all", "-time"], "+time"),
        (&["~cl:*", "+@all", "-@write"], "+set"),
        (&["~app:*", "+@all"], "~cl:*"),
        (
            &["~app:*", "+@all", "-hset", "-pexpireat"],
            "~cl:* +hset +pexpireat",
        ),
        (&["%R~cl:*", "+@all"], "~cl:*"),
        (&["~cl:*", "+@all", "resetchannels"], "&cl:w:*"),
        (&["~cl:*", "+@all", "-publish"], "+publish"),
        (&["~cl:*", "+@all", "-subscribe"], "+subscribe"),
    ] {
        // Redis gives a new user no channel; these have all but where they lose them again.
        let (redis, url) = with_user(&[&["&*"][..], rules].concat()).await;
        let found = diagnose(&pair.shell, &url).await;
        let quoted = missing.replace(' ', "' '");
        let advice = format!("ACL SETUSER worker '{quoted}'");
        found.says("rights", "fail", missing, &advice);
        found.says("scripts", "warn", "", "");

        // The advice, taken by its word.
        let said = found.text("rights", "advice");
        let (_, rest) = said
            .split_once("redis-cli ACL SETUSER worker ")
            .expect("a command");
        let words = rest.split(' ').take_while(|word| word.starts_with('\''));
        let words = words.collect::<Vec<_>>().join(" ");
        let rules = words.trim_end_matches(|c| c != '\'');
        let mut set = redis::cmd("ACL");
        set.arg("SETUSER")
            .arg("worker")
            .arg(words_in_a_shell(rules));
        set.exec_async(&mut redis.connect().await)
            .await
            .expect("redis takes the rules");
        let mended = diagnose(&pair.shell, &url).await;
        mended.says("rights", "ok", "worker", "");
        mended.says("scripts", "ok", "", "");
        assert!(redis.keys_without_expiry().await.is_empty(), "{rules}");
        assert_eq!(redis.dump().await.len(), 0, "{rules}");
    }
}

/// What a shell makes of the words of a command.
fn words_in_a_shell(words: &str) -> Vec<String> {
    let script = format!("printf '%s\\n' {words}");
    let ran = Command::new("sh").args(["-c", &script]).output();
    let printed = String::from_utf8(ran.expect("there is a shell").stdout);
    let printed = printed.expect("it prints UTF-8");
    printed.lines().map(str::to_owned).collect()
}

#[tokio::test]
async fn the_rights_that_the_doctor_prints_are_enough_for_the_service_and_the_doctor() {
    let pair = Healthy::start().await;
    let url = pair.redis.url();
    for answer in each_call(&Clients::of(&pair.service).await, None).await {
        // As they come in no order, some are refused; but Redis refuses none.
        let unavailable = answer
            .1
            .is_err_and(|status| status.code() == Code::Unavailable);
        assert!(!unavailable, "{}", answer.0);
    }
    let found = diagnose(&pair.shell, &url).await;
    found.says("rights", "ok", "claimlock", "");
    found.says("scripts", "ok", "", "");
    assert_eq!(found.faults(), []);

    // The ACL of release 0.1.0.
    pair.redis.run("ACL SETUSER claimlock -info").await;
    let found = diagnose(&pair.shell, &url).await;
    found.says("rights", "ok", "claimlock", "");
    found.says("scripts", "ok", "", "");
    found.says("persistence", "warn", "", "+config|get");
    found.says("eviction", "warn", "", "+config|get");
    assert_eq!(found.ran.code, 0, "{found:?}");
}

#[tokio::test]
async fn the_line_that_the_doctor_prints_is_for_the_user_and_the_database_of_the_settings() {
    let pair = Healthy::start().await;
    let printed = pair.shell.run("doctor --acl", &[]).await;
    assert_eq!((printed.code, &*printed.stderr), (0, ""), "{printed:?}");
    let least = printed.stdout.trim_end();
    assert!(least.ends_with(&crate::support::redis::least_rules().join(" ")));
    for (flags, user) in [
        (&["--redis-user", "payments"][..], "payments"),
        (&["--redis-url", "redis://worker:secret@nowhere"], "worker"),
    ] {
        let printed = pair.shell.run("doctor --acl", flags).await;
        let expected = least.replacen("claimlock", user, 1);
        assert_eq!(printed, Ran::printing(0, &format!("{expected}\n")));
    }

    // Taken by its word, over rights that the user has already, on another database than the first.
    let (redis, address) = with_user(&["allkeys", "allchannels", "+@all"]).await;
    let url = format!("{address}&db=1");
    let printed = pair.shell.run("doctor --acl --redis-url", &[&url]).await;
    assert!(printed.stdout.contains(" +select "), "{printed:?}");
    let line = printed.stdout.replace("PASSWORD", "secret");
    let mut words = line.split_whitespace();
    let mut set = redis::cmd(words.next().expect("a command"));
    let set = set.arg(words.collect::<Vec<_>>());
    let set = set.exec_async(&mut redis.connect().await).await;
    set.expect("redis takes the line");
    let found = diagnose(&pair.shell, &url).await;
    found.says("rights", "ok", "worker", "");
    let user: Vec<String> = redis.query("ACL LIST").await;
    let user = user.iter().find(|line| line.starts_with("user worker "));
    assert!(user.is_some_and(|line| line.contains("-@all")), "{user:?}");

    let mut set = redis::cmd("ACL");
    let set = set.arg("SETUSER").arg("worker").arg("-select");
    let set = set.exec_async(&mut redis.connect().await).await;
    set.expect("redis takes the rule");
    let found = diagnose(&pair.shell, &url).await;
    found.says("store", "fail", "database", "+select");
}

#[tokio::test]
async fn a_store_that_does_not_let_itself_be_looked_at_is_no_fault() {
    let pair = Healthy::start().await;
    // Managed Redises give users like these.
    for rules in [
        &["~*", "+@all", "-config"][..],
        &["~*", "+@all", "-@dangerous"],
    ] {
        let (_redis, url) = with_user(&[&["&*"][..], rules].concat()).await;
        let found = diagnose(&pair.shell, &url).await;
        found.says("version", "ok", "", "");
        found.says("role", "ok", "primary", "");
        assert_eq!(found.ran.code, 0, "{found:?}");
        assert!(
            found.faults().iter().all(|(_, level)| *level == "warn"),
            "{found:?}"
        );
        assert_eq!(
            found.faults().is_empty(),
            rules.contains(&"-config"),
            "{found:?}"
        );
    }
}
