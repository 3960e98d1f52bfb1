//! Redis over TLS (`rediss://`).

use crate::support::certificates::{
    certificates, redis_with_client_auth, redis_with_tls, self_signed,
};
use crate::support::eventually;
use crate::support::program::Program;
use crate::support::redis::{RedisServer, as_user};
use crate::support::requests::claim;
use crate::support::responses::{assert_store_unavailable, claimed, in_flight};
use std::fs;
use std::path::Path;

fn authority(certificates: &Path) -> Vec<String> {
    let file = certificates.join("ca.pem");
    vec![format!("--redis-ca-file={}", file.display())]
}

fn authority_and_identity(certificates: &Path) -> Vec<String> {
    let mut flags = authority(certificates);
    for (flag, name) in [("cert", "client.pem"), ("key", "client.key")] {
        let file = certificates.join(name);
        flags.push(format!("--redis-{flag}-file={}", file.display()));
    }
    flags
}

async fn serve(redis_url: &str, flags: &[String]) -> Program {
    let flags: Vec<_> = flags
        .iter()
        .map(String::as_str)
        .chain(["--store-timeout=2s"])
        .collect();
    Program::serve(redis_url, &flags).await
}

/// The log names the cause of the outage, and the error for callers does not.
async fn assert_unavailable_because(program: &Program, cause: &str) {
    program.redis_outage(cause).await;
    let refused = program.coordination().await.claim(claim("k", "a")).await;
    let status = refused.unwrap_err();
    assert_store_unavailable(&status);
    assert!(!format!("{status:?}").contains("127.0.0.1"), "{status:?}");
}

#[tokio::test]
async fn system_trust_store() {
    let certificates = certificates();
    let redis = redis_with_tls(&certificates).await;
    let authorities = certificates.path().join("ca.pem");
    let program = Program::serve_trusting(&authorities, &redis.tls_url()).await;
    program.wait_until_ready().await;
    let mut caller = program.coordination().await;
    claimed(caller.claim(claim("k", "a")).await);
    in_flight(caller.claim(claim("k", "b")).await);
}

#[tokio::test]
async fn mutual_tls() {
    let certificates = certificates();
    let redis = redis_with_client_auth(&certificates, "yes").await;
    let flags = authority_and_identity(certificates.path());
    let program = serve(&redis.tls_url(), &flags).await;
    program.wait_until_ready().await;
    claimed(program.coordination().await.claim(claim("k", "a")).await);
    let mut connection = redis.connect().await;
    eventually("the subscription", async || {
        let mut command = redis::cmd("PUBSUB");
        let command = command.arg("CHANNELS").arg("cl:w:*");
        let channels: Vec<String> = command.query_async(&mut connection).await.ok()?;
        (channels.len() == 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn self_signed_certificate() {
    let (ours, other) = (
        self_signed("-subj /CN=127.0.0.1"),
        self_signed("-subj /CN=other"),
    );
    let redis = redis_with_tls(&ours).await;
    let program = serve(&redis.tls_url(), &authority(ours.path())).await;
    program.wait_until_ready().await;
    claimed(program.coordination().await.claim(claim("k", "a")).await);

    let program = serve(&redis.tls_url(), &authority(other.path())).await;
    assert_unavailable_because(&program, "self-signed and trusted").await;
    let redis = redis_with_tls(&other).await;
    let program = serve(&redis.tls_url(), &authority(other.path())).await;
    assert_unavailable_because(&program, "host name").await;
}

#[tokio::test]
async fn log_names_the_untrusted_side() {
    let (theirs, others) = (certificates(), certificates());
    let redis = redis_with_client_auth(&theirs, "yes").await;
    let mixed = [
        authority(theirs.path()),
        authority_and_identity(others.path())[1..].to_vec(),
    ];
    for (flags, cause) in [
        (authority_and_identity(others.path()), "redis-ca-file"),
        (authority(theirs.path()), "redis-cert-file"),
        (mixed.concat(), "redis-cert-file"),
    ] {
        let program = serve(&redis.tls_url(), &flags).await;
        assert_unavailable_because(&program, cause).await;
    }
}

#[tokio::test]
async fn rotated_files_apply_on_reconnect() {
    let (first, next) = (certificates(), certificates());
    let mut redis = redis_with_client_auth(&first, "yes").await;
    let password = first.path().join("password");
    fs::write(&password, "first\n").unwrap();
    let mut flags = authority_and_identity(first.path());
    flags.push(format!("--redis-password-file={}", password.display()));
    flags.push("--redis-user=claimlock".to_owned());
    let set_password = async |redis: &RedisServer, password: &str| {
        let mut set = redis::cmd("ACL");
        set.arg("SETUSER").arg("claimlock").arg("resetpass");
        let set = set.arg(format!(">{password}"));
        let set = set.exec_async(&mut redis.connect().await).await;
        set.unwrap();
    };
    set_password(&redis, "first").await;
    // The flags override the credentials in the URL.
    let url = redis.tls_url();
    let program = serve(&url, &flags).await;
    program.wait_until_ready().await;

    for file in fs::read_dir(next.path()).unwrap().flatten() {
        let old = first.path().join(file.file_name());
        fs::copy(file.path(), old).unwrap();
    }
    fs::write(&password, "next").unwrap();
    redis.run("SAVE").await;
    redis.restart().await;
    set_password(&redis, "next").await;
    let mut caller = program.coordination().await;
    eventually("a reconnection", async || {
        caller.claim(claim("k", "a")).await.ok()
    })
    .await;
    let old = as_user(&redis.address(), "claimlock", "first");
    let refused = crate::support::redis::connect(&old).await;
    refused.unwrap_err();
}
