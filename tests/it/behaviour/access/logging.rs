//! Logs name the credential, never its token.

use super::*;
use crate::support::calls::force_release;

#[tokio::test]
async fn refusals_and_audit_name_the_credential() {
    let logs = Logs::capture();
    let file = CredentialsFile::new(&[
        credential("locker", &[TENANT], &["lock"]),
        credential("operator", &[TENANT], &["admin"]),
        expiring("expired", &[TENANT], &["lock"], EXPIRED),
    ]);
    let (f, clients) = start(Backend::Redis, &file).await;
    let [locker, expired, operator] =
        ["locker", "expired", "operator"].map(|name| clients.with_token(token_of(name)));
    locker.call(claim("k", "a")).await.unwrap_err();
    expired.call(claim("k", "a")).await.unwrap_err();
    let pipe = open_pipeline(&locker).await.unwrap();
    pipe.try_call(claim("k", "a")).await.unwrap_err();
    let lines = logs.of("claimlock::refusals");
    let names = lines.iter().filter_map(|line| line["credential"].as_str());
    assert_eq!(Vec::from_iter(names), ["locker", "expired", "locker"]);

    operator.call(acquire("r", "a")).await.unwrap();
    operator.call(force_release("r")).await.unwrap();
    let who = logs.of("claimlock::audit")[0]["who"].to_string();
    assert!(who.starts_with("\"operator at 127.0.0.1:"), "{who}");

    f.service.stop().await.unwrap();
    for line in logs.all() {
        assert!(!line.to_string().contains("clk_"), "{line}");
    }
}

#[tokio::test]
async fn disabled_authentication_is_logged_once() {
    let logs = Logs::capture();
    let _f = Fixture::start(Backend::Redis).await;
    let mut lines = logs.all();
    lines.retain(|line| line.to_string().contains("credentials-file"));
    assert_eq!(lines.len(), 1, "{lines:#?}");
}

#[tokio::test]
async fn expired_credential_cannot_flood_the_log() {
    let logs = Logs::capture();
    let file = CredentialsFile::new(&[expiring("a", &[TENANT], &["claim"], EXPIRED)]);
    let (_f, clients) = start(Backend::Redis, &file).await;
    let (clients, started) = (clients.with_token(token_of("a")), std::time::Instant::now());
    for _ in 0..60 {
        assert_unauthenticated(clients.call(claim("k", "a")).await);
    }
    let lines = logs.of("claimlock::refusals").len() as u64;
    let limit = 20 * (1 + started.elapsed().as_secs() / 10);
    assert!((1..=limit).contains(&lines), "{lines} lines");
}
