//! Every call and every message on a stream, shown each credential that it must not be answered to.

use super::jwt;
use crate::support::calls::{
    Call, Clients, force_release, get_claim, get_lock, inspect_claim, resolve_claim,
    resolve_inspected,
};
use crate::support::certificates::{caller, certificates, channel, speaking_tls};
use crate::support::credentials::{CredentialsFile, bearing, credential, token_of, until};
use crate::support::failures::told;
use crate::support::issuer::jwks;
use crate::support::pipeline::{OnStream, Pipeline, as_status};
use crate::support::redis::RedisServer;
use crate::support::requests::*;
use crate::support::service::{Admin, Coordination, Service, health};
use crate::support::stream::{Expect as _, Stream, claim_ref, detach, keep, lock_ref};
use claimlock::config::Settings;
use claimlock::domain::tls::ClientCertificates;
use claimlock::rpc::proto::keep_alive_response::Outcome;
use claimlock::rpc::proto::*;
use std::pin::Pin;
use tonic::{Code, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

const TENANT: &str = "shop";
const KEY: &str = "k";
const RESOURCE: &str = "r";
const ROLES: [&str; 5] = ["claim", "lock", "read", "resolve", "admin"];

type Asking = Box<dyn Fn(Clients) -> Pin<Box<dyn Future<Output = Result<(), Status>>>>>;

/// What can be asked about a tenant, and the role that it takes.
struct Asked {
    what: String,
    role: &'static str,
    ask: Asking,
}

fn alone<R: Call>(role: &'static str, request: R) -> Asked {
    Asked {
        what: R::METHOD.to_owned(),
        role,
        ask: Box::new(move |mut clients| {
            let request = request.clone();
            Box::pin(async move { clients.ask(request).await })
        }),
    }
}

/// The same on a Pipeline stream, in a request that names its tenant.
fn piped<R: OnStream>(role: &'static str, request: R) -> Asked {
    Asked {
        what: format!("{} on a Pipeline", R::ANSWER),
        role,
        ask: Box::new(move |clients| {
            let request = request.clone();
            Box::pin(async move {
                let token = clients.token.as_deref();
                let stream = Pipeline::open_with(&clients.coordination, token).await?;
                stream.ask(request).await.map(|_| ())
            })
        }),
    }
}

fn kept(role: &'static str, request: KeepAliveRequest) -> Asked {
    Asked {
        what: format!("KeepAlive of {request:?}"),
        role,
        ask: Box::new(move |clients| {
            let request = request.clone();
            Box::pin(async move {
                let token = clients.token.as_deref();
                let mut stream = Stream::open_with(&clients.coordination, token).await?;
                match stream.ask(request).await {
                    Outcome::Error(error) => Err(as_status(error)),
                    _ => Ok(()),
                }
            })
        }),
    }
}

macro_rules! of_tenant {
    ($request:expr) => {{
        let mut request = $request;
        request.tenant = TENANT.to_owned();
        request
    }};
}

fn all_that_can_be_asked() -> Vec<Asked> {
    let of_claim = of_tenant!(claim_ref(KEY, "holder"));
    let of_lock = of_tenant!(lock_ref(RESOURCE, "holder"));
    let given_up = || abandon(KEY, "holder", AbandonEffect::None);
    vec![
        alone("claim", claim("another", "a")),
        alone("claim", renew_claim(KEY, "holder")),
        alone("claim", complete(KEY, "holder", b"done")),
        alone("claim", given_up()),
        alone("lock", acquire("another", "a")),
        alone("lock", renew_lock(RESOURCE, "holder")),
        alone("lock", release(RESOURCE, "holder")),
        alone("read", get_claim(KEY)),
        alone("read", get_lock(RESOURCE)),
        alone("read", ListClaimsRequest::default()),
        alone("read", ListLocksRequest::default()),
        alone("resolve", resolve_claim(KEY, 1)),
        alone("read", inspect_claim(KEY, false)),
        alone("read", ListUncertainClaimsRequest::default()),
        alone("resolve", inspect_claim(KEY, true)),
        alone("resolve", resolve_inspected(KEY)),
        alone("admin", force_release(RESOURCE)),
        piped("claim", of_tenant!(claim("another", "a"))),
        piped("claim", of_tenant!(renew_claim(KEY, "holder"))),
        piped("claim", of_tenant!(complete(KEY, "holder", b"done"))),
        piped("claim", of_tenant!(given_up())),
        piped("lock", of_tenant!(acquire("another", "a"))),
        piped("lock", of_tenant!(renew_lock(RESOURCE, "holder"))),
        piped("lock", of_tenant!(release(RESOURCE, "holder"))),
        kept("claim", keep(&of_claim)),
        kept("claim", detach(&of_claim)),
        kept("lock", keep(&of_lock)),
        kept("lock", detach(&of_lock)),
    ]
}

/// The other roles, none of which has it.
fn all_but(role: &str) -> Vec<&'static str> {
    let others = ROLES[..4].iter().copied();
    others.filter(|one| *one != role).collect()
}

/// The credentials of the table below.
fn file() -> CredentialsFile {
    let mut tables = vec![
        credential("holder", &[TENANT], &["claim", "lock"]),
        credential("of-another-tenant", &["shop2", "team-*"], &ROLES),
        until("expired", &[TENANT], &ROLES, Some("2020-01-01")),
    ];
    for role in ROLES {
        tables.push(credential(&format!("only-{role}"), &[TENANT], &[role]));
        let name = format!("all-but-{role}");
        tables.push(credential(&name, &[TENANT], &all_but(role)));
    }
    let file = CredentialsFile::new(&[]);
    let keys = file.path().with_file_name("jwks.json");
    std::fs::write(&keys, jwks(&[&jwt::SIGNS])).expect("it can be written");
    let signed = jwt::rule_with_file(&keys);
    for role in ROLES {
        let name = format!("all-but-{role}");
        let of_one = format!("name = 'signed-{name}'\nsubject = '{name}'");
        let rule = signed.replace("name = 'teams'", &of_one);
        tables.push(rule.replace("['claim', 'lock']", &format!("{:?}", all_but(role))));
    }
    tables.push(signed);
    file.write(&tables.join("\n"));
    file
}

#[tokio::test]
async fn nobody_gets_in_where_they_do_not_belong_and_nothing_changes() {
    type Shown = fn(&Asked) -> Option<String>;
    let invalid = (Code::Unauthenticated, "CREDENTIAL_INVALID");
    let cases: [(&str, Shown, (Code, &str)); 9] = [
        ("no credential", |_| None, invalid),
        ("a wrong one", |_| Some(token_of("nobody")), invalid),
        ("an expired one", |_| Some(token_of("expired")), invalid),
        (
            "a signed one that has expired",
            |_| Some(jwt::token(&jwt::SIGNS, -62)),
            invalid,
        ),
        (
            "one that nobody has signed",
            |_| Some(jwt::unsigned()),
            invalid,
        ),
        (
            "one for another tenant",
            |_| Some(token_of("of-another-tenant")),
            (Code::PermissionDenied, "TENANT_FORBIDDEN"),
        ),
        (
            "one without the role",
            |asked| Some(token_of(&format!("all-but-{}", asked.role))),
            (Code::PermissionDenied, "ROLE_REQUIRED"),
        ),
        (
            "a signed one for another tenant",
            |_| Some(jwt::token_of("all-but-admin", "bank")),
            (Code::PermissionDenied, "TENANT_FORBIDDEN"),
        ),
        (
            "a signed one without the role",
            |asked| {
                let subject = format!("all-but-{}", asked.role);
                Some(jwt::token_of(&subject, TENANT))
            },
            (Code::PermissionDenied, "ROLE_REQUIRED"),
        ),
    ];
    let redis = RedisServer::start().await;
    let file = file();
    let service = Service::with(&redis, file.settings()).await;
    let clients = Clients {
        tenant: Some(TENANT),
        ..Clients::of(&service).await
    };
    let with = |token| Clients {
        token,
        ..clients.clone()
    };
    let mut holder = with(Some(token_of("holder")));
    // They last for as long as all that is refused takes.
    let lease = millis(3_600_000);
    let held = ClaimRequest {
        lease,
        ..claim(KEY, "holder")
    };
    holder.ask(held).await.expect("a claim");
    let held = AcquireLockRequest {
        lease,
        ..acquire(RESOURCE, "holder")
    };
    holder.ask(held).await.expect("a lock");

    let all = all_that_can_be_asked();
    let before = redis.dump().await;
    for (case, shown, (code, reason)) in cases {
        for asked in &all {
            let refused = (asked.ask)(with(shown(asked))).await;
            let refused = refused.expect_err(&format!("{} with {case}", asked.what));
            let told = told(&refused);
            let expected = (code, reason);
            assert_eq!(
                (told.code, told.reason.as_str()),
                expected,
                "{} with {case}",
                asked.what
            );
        }
    }
    assert_eq!(redis.dump().await, before);

    // And it is the role that lets in: some of these find nothing any more, which is an answer.
    for asked in &all {
        let token = token_of(&format!("only-{}", asked.role));
        let answer = (asked.ask)(with(Some(token))).await;
        answer.unwrap_or_else(|status| panic!("{} is refused: {status:?}", asked.what));
    }
    service.stop().await.expect("a service that ends well");
}

#[tokio::test]
async fn a_certificate_gets_nobody_in_for_another_tenant_or_without_the_role() {
    let certificates = certificates();
    let clients = ClientCertificates {
        authorities: certificates.path().join("ca.pem"),
        required: true,
    };
    let tls = speaking_tls(certificates.path(), Some(clients));
    let rule = |tenant: &str, roles: &[&str]| {
        format!(
            "[[certificate]]\nname = 'worker'\nsan = 'worker.example.com'\ntenants = ['{tenant}']\nroles = {roles:?}\n"
        )
    };
    let mut cases = vec![(None, rule("bank", &ROLES), "TENANT_FORBIDDEN")];
    cases.extend(ROLES.map(|role| (Some(role), rule(TENANT, &all_but(role)), "ROLE_REQUIRED")));
    let redis = RedisServer::start().await;
    for (role, rule, reason) in cases {
        let file = CredentialsFile::new(&[rule]);
        let settings = Settings {
            tls: tls.tls.clone(),
            ..file.settings()
        };
        let service = Service::with(&redis, settings).await;
        let shows = caller(
            &certificates.path().join("ca.pem"),
            Some(certificates.path()),
        );
        let channel = channel(service.grpc, shows);
        let clients = Clients {
            coordination: Coordination::new(channel.clone()),
            admin: Admin::new(channel),
            token: None,
            tenant: Some(TENANT),
        };
        let all = all_that_can_be_asked().into_iter();
        for asked in all.filter(|asked| role.is_none_or(|role| asked.role == role)) {
            let refused = (asked.ask)(clients.clone()).await;
            let refused = told(&refused.expect_err(&asked.what));
            let expected = (Code::PermissionDenied, reason);
            assert_eq!(
                (refused.code, refused.reason.as_str()),
                expected,
                "{}",
                asked.what
            );
        }
    }
    assert!(redis.dump().await.is_empty());
}

#[tokio::test]
async fn health_is_told_to_everybody_and_what_is_served_to_those_who_may_read() {
    let redis = RedisServer::start().await;
    let file = file();
    let service = Service::with(&redis, file.settings()).await;
    let channel = service.channel().await;
    assert_eq!(health(&channel, "").await, ServingStatus::Serving);
    let ask = async |token: Option<String>| {
        let question = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        };
        let request = bearing(token.as_deref(), tokio_stream::once(question));
        let mut client = ServerReflectionClient::new(channel.clone());
        client.server_reflection_info(request).await.map(|_| ())
    };
    for (token, expected) in [
        (None, "CREDENTIAL_INVALID"),
        (Some(token_of("nobody")), "CREDENTIAL_INVALID"),
        (Some(token_of("expired")), "CREDENTIAL_INVALID"),
        (Some(jwt::token(&jwt::SIGNS, -62)), "CREDENTIAL_INVALID"),
        (Some(jwt::unsigned()), "CREDENTIAL_INVALID"),
        (Some(token_of("all-but-read")), "ROLE_REQUIRED"),
        (Some(jwt::token_of("all-but-read", TENANT)), "ROLE_REQUIRED"),
    ] {
        let refused = ask(token.clone()).await.expect_err(expected);
        assert_eq!(told(&refused).reason, expected, "{token:?}");
    }
    for reader in ["only-read", "of-another-tenant"] {
        ask(Some(token_of(reader))).await.expect(reader);
    }
}

#[tokio::test]
async fn a_request_without_a_tenant_is_for_that_of_its_credential() {
    let redis = RedisServer::start().await;
    let file = file();
    let service = Service::with(&redis, file.settings()).await;
    let mut clients = Clients::of(&service).await;
    clients.token = Some(token_of("holder"));
    clients.ask(claim(KEY, "a")).await.expect("a claim");
    let look = bearing(Some(&token_of("only-read")), of_tenant!(get_claim(KEY)));
    let seen = clients.admin.get_claim(look).await.expect("an answer");
    assert_eq!(seen.into_inner().claim.expect("it is there").tenant, TENANT);

    // On a stream it is answered as it was asked; the support holds it to that.
    let token = token_of("only-claim");
    let stream = Stream::open_with(&clients.coordination, Some(&token)).await;
    let lease = LeaseRef {
        tenant: String::new(),
        ..claim_ref(KEY, "a")
    };
    stream.expect("a stream").ask(keep(&lease)).await.renewed();

    clients.token = Some(token_of("of-another-tenant"));
    let refused = clients.ask(claim(KEY, "a")).await;
    let refused = told(&refused.expect_err("it is for several"));
    assert_eq!(
        refused,
        crate::support::failures::invalid("INVALID_FIELD", &["tenant"])
    );
}
