//! What becomes of those who are in when their credential is withdrawn.

use crate::support::answers::{acquired, held};
use crate::support::calls::Clients;
use crate::support::certificates::{caller, certificates, connection, speaking_tls};
use crate::support::credentials::{CredentialsFile, bearing, credential, token_of};
use crate::support::failures::told;
use crate::support::logs::Logs;
use crate::support::pipeline::Pipeline;
use crate::support::redis::RedisServer;
use crate::support::requests::*;
use crate::support::service::Service;
use crate::support::stream::{Expect as _, Stream, keep, keep_until_close, lock_ref};
use crate::support::{BOUND, eventually};
use claimlock::config::Settings;
use claimlock::domain::tls::ClientCertificates;
use claimlock::rpc::proto::*;
use std::time::Duration;
use tonic::{Code, Status};
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;

const ROLES: [&str; 3] = ["claim", "lock", "read"];

#[track_caller]
fn is_withdrawn(status: &Status) {
    let told = told(status);
    let reason = told.reason.as_str();
    assert_eq!(
        (told.code, reason),
        (Code::Unauthenticated, "CREDENTIAL_INVALID")
    );
}

/// What is promised, counted in ticks: on a machine that has no time for this process they come late, and so does all that the
/// service does in it. It takes half of that where nothing else does.
async fn five_seconds() {
    const TICK: Duration = Duration::from_millis(50);
    for _ in 0..100 {
        tokio::time::sleep(TICK).await;
    }
}

/// What comes within the time that is promised.
async fn in_time<T>(what: &str, coming: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        came = coming => came,
        () = five_seconds() => panic!("{what} is open for longer than is promised"),
    }
}

fn lease_of(resource: &str, name: &str) -> LeaseRef {
    LeaseRef {
        tenant: "shop".to_owned(),
        ..lock_ref(resource, name)
    }
}

#[tokio::test]
async fn all_that_is_open_ends_and_whoever_has_another_credential_goes_on_with_its_locks() {
    let old = credential("old", &["shop"], &ROLES);
    let new = credential("new", &["shop"], &ROLES);
    let file = CredentialsFile::new(&[old, new.clone()]);
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, file.settings()).await;
    let client = service.coordination().await;
    let (old, new_token) = (token_of("old"), token_of("new"));
    let (with_old, with_new) = (Some(old.as_str()), Some(new_token.as_str()));
    let ask = async |token, request| client.clone().acquire_lock(bearing(token, request)).await;

    let first = acquired(ask(with_old, acquire("mine", "a")).await);
    let lease = proto_duration(4 * BOUND);
    let busy = AcquireLockRequest {
        lease,
        ..acquire("busy", "b")
    };
    acquired(ask(with_new, busy).await);
    let mut claims = Clients::of(&service).await;
    claims.token = Some(new_token.clone());
    let busy = ClaimRequest {
        lease,
        ..claim("busy", "b")
    };
    claims.ask(busy).await.expect("a claim");

    let mut stream = Stream::open_with(&client, with_old)
        .await
        .expect("a stream");
    let lease = lease_of("mine", "a");
    stream.ask(keep_until_close(&lease)).await.renewed();
    let mut other_stream = Stream::open_with(&client, with_new)
        .await
        .expect("a stream");
    let pipeline = Pipeline::open_with(&client, with_old)
        .await
        .expect("a stream");
    let waits = |name| AcquireLockRequest {
        wait: proto_duration(4 * BOUND),
        ..acquire("busy", name)
    };
    let piped = pipeline.send(waits("piped"));
    let waiting = tokio::spawn({
        let (mut client, request) = (client.clone(), bearing(with_old, waits("waiting")));
        async move { client.acquire_lock(request).await }
    });
    let claiming = tokio::spawn({
        let mut client = client.clone();
        let request = ClaimRequest {
            wait: proto_duration(BOUND),
            ..claim("busy", "waiting")
        };
        let request = bearing(with_old, request);
        async move { client.claim(request).await }
    });
    let stays = tokio::spawn({
        let (mut client, request) = (client.clone(), bearing(with_new, waits("stays")));
        async move { client.acquire_lock(request).await }
    });
    let channel = service.channel().await;
    let reflection = bearing(with_old, tokio_stream::pending());
    let mut reader = ServerReflectionClient::new(channel);
    let reflection = reader.server_reflection_info(reflection).await;
    let mut reflection = reflection.expect("it may read").into_inner();
    eventually("all three to stand in the queue", async || {
        let mut admin = claims.admin.clone();
        let look = GetLockRequest {
            tenant: "shop".to_owned(),
            resource: "busy".to_owned(),
        };
        let seen = admin.get_lock(bearing(with_new, look)).await;
        let lock = seen.expect("an answer").into_inner().lock;
        (lock.expect("it is taken").queue_length == 3).then_some(())
    })
    .await;

    file.write(&new);
    let all = async {
        is_withdrawn(&stream.hear().await.expect_err("it ends"));
        is_withdrawn(&piped.comes().await.expect_err("it ends"));
        is_withdrawn(&pipeline.ends().await.expect_err("it ends"));
        is_withdrawn(&waiting.await.expect("no panic").expect_err("it ends"));
        is_withdrawn(&claiming.await.expect("no panic").expect_err("it ends"));
        is_withdrawn(&reflection.message().await.expect_err("it ends"));
    };
    in_time("something", all).await;
    is_withdrawn(
        &ask(with_old, acquire("mine", "a"))
            .await
            .expect_err("it is refused"),
    );

    // The lock stands, though it was to end with the stream.
    held(ask(with_new, acquire("mine", "b")).await);
    let again = acquired(ask(with_new, acquire("mine", "a")).await);
    assert_eq!(
        (again.already_held, again.fencing_token),
        (true, first.fencing_token)
    );
    // Whoever has a credential that is still the same noticed nothing.
    other_stream.ask(keep(&lease)).await.renewed();
    assert!(!stays.is_finished());
    let freed = client
        .clone()
        .release_lock(bearing(with_new, release("busy", "b")))
        .await;
    freed.expect("it is released");
    acquired(stays.await.expect("no panic"));
}

#[tokio::test]
async fn a_rule_for_certificates_that_is_withdrawn_or_stands_behind_a_stricter_one_ends_what_is_open()
 {
    let rule = |name: &str, roles: &str| {
        format!(
            "[[certificate]]\nname = '{name}'\nsan = '*.example.com'\ntenants = ['shop']\nroles = [{roles}]\n"
        )
    };
    let general = rule("general", "'claim', 'lock'");
    let stricter = rule("stricter", "'claim'");
    let certificates = certificates();
    let clients = ClientCertificates {
        authorities: certificates.path().join("ca.pem"),
        required: true,
    };
    let file = CredentialsFile::new(std::slice::from_ref(&general));
    let settings = Settings {
        tls: speaking_tls(certificates.path(), Some(clients)).tls,
        ..file.settings()
    };
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, settings).await;
    let trusts = certificates.path().join("ca.pem");
    let client = connection(service.grpc, caller(&trusts, Some(certificates.path())));
    acquired(client.clone().acquire_lock(acquire("mine", "a")).await);
    let lease = lease_of("mine", "a");

    let mut stream = Stream::open(&client).await;
    stream.ask(keep(&lease)).await.renewed();
    file.write(&format!("{stricter}{general}"));
    let ended = in_time("a stream by the general rule", stream.hear()).await;
    is_withdrawn(&ended.expect_err("it ends"));
    let mut stream = Stream::open(&client).await;
    let refused = stream.ask(keep(&lease)).await.error();
    assert_eq!(refused.reason, "ROLE_REQUIRED");

    file.write("# Nobody.");
    let ended = in_time("a stream without a rule", stream.hear()).await;
    is_withdrawn(&ended.expect_err("it ends"));
    let refused = client.clone().acquire_lock(acquire("mine", "a")).await;
    is_withdrawn(&refused.expect_err("it is refused"));
}

#[tokio::test]
async fn a_file_that_is_wrong_changes_nothing_and_is_told_of_once() {
    let logs = Logs::capture();
    let good = credential("good", &["shop"], &ROLES);
    let file = CredentialsFile::new(std::slice::from_ref(&good));
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, file.settings()).await;
    let mut clients = Clients::of(&service).await;
    clients.token = Some(token_of("good"));
    let errors = || {
        let all = logs.of("claimlock::access::gate").into_iter();
        all.filter(|line| line["level"] == "ERROR")
            .collect::<Vec<_>>()
    };
    let secret = token_of("next");
    file.write(&format!("{good}\n[[credential]]\nname = 'next'\nsha256 = '{secret}'\ntenants = ['shop']\nroles = ['lock']\n"));
    eventually("the file to be refused", async || {
        (!errors().is_empty()).then_some(())
    })
    .await;
    clients
        .ask(claim("k", "a"))
        .await
        .expect("it is good still");
    let next = credential("next", &["shop"], &ROLES);
    file.write(&format!("{good}\n{next}"));
    eventually("the next file to be read", async || {
        clients.token = Some(token_of("next"));
        clients.ask(claim("k", "a")).await.ok()
    })
    .await;
    let refusals = errors();
    assert_eq!(refusals.len(), 1, "{refusals:?}");
    let error = refusals[0]["error"].as_str().expect("it says why");
    for part in ["credentials.toml", "line 9", "sha256"] {
        assert!(error.contains(part), "{error}");
    }
    for line in logs.all() {
        assert!(!line.to_string().contains(&secret), "{line}");
    }
}

#[tokio::test]
async fn a_credential_that_expires_ends_what_is_open() {
    const GOOD_FOR: Duration = Duration::from_secs(6);
    let redis = RedisServer::start().await;
    // Creates the ledger, if any, before the credential's time starts.
    #[expect(
        clippy::disallowed_methods,
        reason = "a credential expires by the calendar"
    )]
    let expires = std::time::SystemTime::now() + GOOD_FOR;
    let expires = humantime::format_rfc3339_seconds(expires).to_string();
    let table = crate::support::credentials::until("a", &["shop"], &ROLES, Some(&expires));
    let file = CredentialsFile::new(&[table]);
    let service = Service::with(&redis, file.settings()).await;
    let client = service.coordination().await;
    let token = token_of("a");
    let opened = Stream::open_with(&client, Some(&token)).await;
    let mut stream = opened.expect("the credential is still valid");
    is_withdrawn(&stream.hear().await.expect_err("it ends"));
}

#[tokio::test]
async fn whoever_goes_on_with_a_credential_that_has_expired_fills_no_log() {
    const CALLS: usize = 60;
    let logs = Logs::capture();
    let over = Some("2020-01-01T00:00:00Z");
    let table = crate::support::credentials::until("a", &["shop"], &ROLES, over);
    let file = CredentialsFile::new(&[table]);
    let redis = RedisServer::start().await;
    let service = Service::with(&redis, file.settings()).await;
    let mut clients = Clients::of(&service).await;
    clients.token = Some(token_of("a"));
    let began = std::time::Instant::now();
    for _ in 0..CALLS {
        is_withdrawn(&clients.ask(claim("k", "a")).await.expect_err("it is over"));
    }
    let lines = logs.of("claimlock::refusals").len();
    // It is slowed down as well, and has a few lines more for each time that this takes.
    let allowed = 20 * (1 + began.elapsed().as_secs() / 10);
    assert!((1..=allowed).contains(&(lines as u64)), "{lines} lines");
}
