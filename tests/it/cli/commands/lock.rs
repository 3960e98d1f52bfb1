//! `claimlock lock`.

use super::*;
use crate::support::leases::long_lock;
use crate::support::metrics::{STALLED_LOCK, Scrape};
use crate::support::service::patient;

#[tokio::test]
async fn job_gets_increasing_fencing_tokens() {
    let (f, sh) = setup().await;
    let job = "echo $CLAIMLOCK_FENCING_TOKEN; test $CLAIMLOCK_RESOURCE = r && exit 3";
    sh.write("job", job);
    let mut previous = 0;
    for _ in 0..2 {
        let stdout = sh.stdout(3, "lock r -- sh job").await;
        let token: i64 = stdout.trim().parse().unwrap();
        assert!(token > previous, "{token} after {previous}");
        previous = token;
        assert_eq!(f.get_lock("r").await, None);
    }
    f.finish().await;
}

#[tokio::test]
async fn held_lock_fails_skips_or_waits() {
    let (f, sh) = setup().await;
    f.call(acquire("nightly", "a")).await.acquired();
    let waiter = sh.start("lock nightly --wait 1m -- echo got", &[]);
    let line = |flags| format!("lock nightly {flags} -- touch ran");
    sh.fails(75, &line(""), &["nightly", "holder a"]).await;
    sh.exits(3, &line("-E 3")).await;
    sh.exits(75, &line("--wait 100ms")).await;
    sh.prints(0, &line("--if-held=skip"), "").await;
    assert!(!sh.exists("ran"));
    f.call(release("nightly", "a")).await.released();
    assert_eq!(waiter.wait().await, RunOutput::printing(0, "got\n"));
}

#[tokio::test]
async fn waits_of_standbys_and_candidates_are_not_monitored() {
    let (f, sh) = setup().await;
    f.call(long_lock("r", "a")).await.acquired();
    let _standbys = [
        "lock r --wait 1h --standby -- true",
        "lock r --also a --wait 1h --standby -- true",
        "lead r -- true",
    ]
    .map(|line| sh.start(line, &[]));
    Scrape::wait_for(&f.service, "claimlock_waiters", 3).await;
    let control = f.serve(patient()).await;
    let other = shell(control.grpc);
    let _waiter = other.start("lock r --wait 1h -- true", &[]);
    let is_stalled = async || (Scrape::of(&control).await.value(STALLED_LOCK) > 2.0).then_some(());
    eventually("a stalled lock", is_stalled).await;
    Scrape::wait_for(&f.service, STALLED_LOCK, 0).await;
}

#[tokio::test]
async fn several_resources() {
    let (f, sh) = setup().await;
    let line = "lock b --also a -- printenv CLAIMLOCK_FENCING_TOKENS";
    let tokens = sh.exits(0, line).await.json();
    assert!(tokens["a"].as_i64().unwrap() < tokens["b"].as_i64().unwrap());
    f.call(acquire("c", "x")).await.acquired();
    sh.fails(75, "lock b --also c -- true", &["c is held"])
        .await;
    sh.exits(0, "lock b --also b -- true").await;
    let many = String::from_iter((1..1000).map(|n| format!(" --also {n:0>150}")));
    sh.fails(
        2,
        &format!("lock b --also a {many} -- true"),
        &["at most 1000"],
    )
    .await;
    let (wrapper, _) = start_job(&sh, &format!("lock b {many} -- sh wait")).await;
    f.force_release(&format!("{:0>150}", 7), 0).await;
    assert_contains(
        &wrapper.exits(76).await.stderr,
        &["07 was lost", "TOKENS is empty"],
    );
}

#[tokio::test]
async fn commands_accept_either_form_of_a_name() {
    const HASHED: &str =
        "utf8-sha256:d41a5dfa34e28e3940b87bc68ba164b13fc82e6f68a254fcc89ddc0be2ed69bd";
    const NAME: &str = "digest:Zoë";
    let (_f, sh) = setup().await;
    for (number, (name, other)) in [(NAME, HASHED), (HASHED, NAME)].into_iter().enumerate() {
        let token = format!("--token a-token-of-the-test-{number}");
        sh.exits(0, &format!("acquire {name} {token}")).await;
        sh.exits(75, &format!("lock {other} -- true")).await;
        for command in ["locks get", "locks watch --once", "locks ls --prefix"] {
            let stdout = sh.exits(0, &format!("{command} {other}")).await.stdout;
            assert_contains(&stdout, &[" pid "]);
        }
        sh.exits(0, &format!("renew lock {other} {token}")).await;
        sh.exits(0, &format!("release {other} {token}")).await;
        sh.exits(0, &format!("acquire {name}")).await;
        sh.exits(0, &format!("locks release {other} --reason test --yes"))
            .await;
        for command in ["lock", "lead"] {
            let line = format!("{command} {name} -- printenv CLAIMLOCK_RESOURCE");
            assert_eq!(sh.exits(0, &line).await.stdout.trim(), HASHED);
        }
    }
    let line = format!("lock {NAME} --also {HASHED} -- printenv CLAIMLOCK_FENCING_TOKENS");
    let tokens = sh.exits(0, &line).await.json();
    assert_eq!(tokens[NAME].as_i64().unwrap(), tokens[HASHED]);
    let log_hash = async |name| sh.stdout(0, &format!("log-hash --lock {name}")).await;
    assert_eq!(log_hash(NAME).await, log_hash(HASHED).await);
}

#[tokio::test]
async fn shared_lock_limits_holders() {
    let (f, sh) = setup().await;
    f.call(share("pool", "a", 2)).await.acquired();
    let line = "lock pool --shared --max-holders 2 -- sh wait";
    let (second, _) = start_job(&sh, line).await;
    sh.exits(75, line).await;
    sh.exits(75, "lock pool -- true").await;
    sh.touch("go");
    second.exits(0).await;
    sh.exits(0, line).await;
}

#[tokio::test]
async fn hold_at_least_outlasts_the_job() {
    let (_f, sh) = setup().await;
    let line = |job| format!("lock sync --hold-at-least 1h -- {job}");
    // A node that lacks the program must not block the others.
    sh.fails(127, &line("missing"), &["missing"]).await;
    sh.prints(0, &line("echo ran"), "ran\n").await;
    sh.fails(75, &line("echo ran"), &["sync"]).await;
}

#[tokio::test]
async fn spawn_failure_leaves_the_lock_free() {
    let (f, sh) = setup().await;
    let message = ["./missing", "No such file"];
    sh.fails(127, "lock r -- ./missing", &message).await;
    assert_eq!(f.get_lock("r").await, None);
}

#[tokio::test]
async fn usage_errors() {
    let (_f, sh) = setup().await;
    sh.fails(
        2,
        "lock a\u{7f}b -- true",
        &["resource", "control character"],
    )
    .await;
    for line in [
        "lock",
        "lock r",
        "lock r true",
        "lock r --wait 3 -- true",
        "lock r --max-holders 2 -- true",
    ] {
        sh.exits(2, line).await;
    }
}
