//! Every RPC and stream message, with every kind of credential that must not authorize it.

use super::*;
use crate::support::calls::{KEY, RESOURCE, get_claim, inspect_claim};
use crate::support::failures::invalid;
use crate::support::leases::{long_claim, long_lock};
use crate::support::pipeline::as_status;
use crate::support::reflection::{Value, message};
use prost::Message as _;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

const ROLES: [&str; 5] = ["claim", "lock", "read", "resolve", "admin"];
const INVALID: (Code, &str) = (Code::Unauthenticated, "CREDENTIAL_INVALID");
const WRONG_TENANT: (Code, &str) = (Code::PermissionDenied, "TENANT_FORBIDDEN");
const WRONG_ROLE: (Code, &str) = (Code::PermissionDenied, "ROLE_REQUIRED");

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a test has few of them")]
pub enum Operation {
    Unary(Rpc),
    Pipeline(PipelineRequest),
    KeepAlive(KeepAliveRequest),
}

impl Operation {
    /// Every operation on [`TENANT`], with the role that it requires.
    pub fn all() -> Vec<(&'static str, Self)> {
        let mut all = Vec::new();
        let pipeline_fields = &message("PipelineRequest").unwrap().field;
        for rpc in rpcs() {
            let name = format!(".claimlock.v1.{}Request", rpc.method);
            let rpc = rpc.with(&Value::from(TENANT).encode(&name, "tenant"));
            if let Some(field) = pipeline_fields.iter().find(|one| one.type_name() == name) {
                let call = Value::from(rpc.request.clone()).encode("PipelineRequest", field.name());
                let mut request = PipelineRequest::decode(&call[..]).unwrap();
                request.request_id = 1;
                all.push((rpc.role, Self::Pipeline(request)));
            }
            all.push((rpc.role, Self::Unary(rpc)));
        }
        let with_checkpoint = Rpc::new("resolve", inspect_claim(KEY, true));
        all.push((with_checkpoint.role, Self::Unary(with_checkpoint)));
        for (role, lease) in [
            ("claim", claim_ref(KEY, "a")),
            ("lock", lock_ref(RESOURCE, "a")),
        ] {
            let lease = in_tenant(TENANT, lease);
            all.extend([keep(&lease), detach(&lease)].map(|one| (role, Self::KeepAlive(one))));
        }
        all
    }

    pub async fn run(&self, clients: &Clients) -> Result<(), Status> {
        match self {
            Self::Unary(rpc) => rpc.send(clients).await,
            Self::Pipeline(request) => {
                let pipe = open_pipeline(clients).await?;
                pipe.call_raw(request.clone()).await.map(drop)
            }
            Self::KeepAlive(request) => match open(clients).await?.call(request.clone()).await {
                keep_alive_response::Outcome::Error(error) => Err(as_status(error)),
                _ => Ok(()),
            },
        }
    }

    async fn assert_denied(&self, clients: &Clients, expected: (Code, &str)) {
        let context = format!("{self:?} with {:?}", clients.token);
        let error = error_details(&self.run(clients).await.expect_err(&context));
        assert_eq!((error.code, &*error.reason), expected, "{context}");
    }
}

/// The other roles, except `admin`, which includes them all.
fn all_but(role: &str) -> Vec<&'static str> {
    ROLES[..4]
        .iter()
        .copied()
        .filter(|one| *one != role)
        .collect()
}

fn credentials() -> CredentialsFile {
    let file = CredentialsFile::new(&[]);
    let keys = write_jwks(&file, &[&ISSUER]);
    let mut tables = vec![
        credential("other-tenants", &["shop2", "team-*"], &ROLES),
        credential("root", &["*"], &["admin"]),
        credential("no-root", &["*"], &all_but("admin")),
        expiring("expired", &[TENANT], &ROLES, EXPIRED),
        jwt_rule("worker", &keys, &ROLES),
    ];
    for role in ROLES {
        tables.extend([
            credential(role, &[TENANT], &[role]),
            credential(&format!("no-{role}"), &[TENANT], &all_but(role)),
            jwt_rule(&format!("jwt-no-{role}"), &keys, &all_but(role)),
        ]);
    }
    file.write(&tables.join("\n"));
    file
}

/// Tokens that must not authorize an operation that requires this role.
fn bad_tokens(role: &str) -> [(Option<String>, (Code, &'static str)); 9] {
    let jwt = |subject: &str, tenant| Some(ISSUER.token(&jwt_claims(subject, tenant, 600)));
    [
        (None, INVALID),
        (Some(token_of("unknown")), INVALID),
        (Some(token_of("expired")), INVALID),
        (Some(worker_jwt(&ISSUER, -62)), INVALID),
        (Some(unsigned_jwt()), INVALID),
        (Some(token_of("other-tenants")), WRONG_TENANT),
        (jwt("worker", "bank"), WRONG_TENANT),
        (Some(token_of(&format!("no-{role}"))), WRONG_ROLE),
        (jwt(&format!("jwt-no-{role}"), TENANT), WRONG_ROLE),
    ]
}

#[behaviour(claims)]
async fn bearer_tokens(backend: Backend) {
    let file = credentials();
    let (f, mut clients) = start(backend, &file).await;
    clients.tenant = Some(TENANT);
    let admin = clients.with_token(token_of("admin"));
    admin.call(long_claim(KEY, "a")).await.unwrap();
    admin.call(long_lock(RESOURCE, "a")).await.unwrap();

    let before = f.redis.dump().await;
    let operations = Operation::all();
    for role in ROLES {
        for (token, expected) in bad_tokens(role) {
            let clients = clients.with_token(token);
            for (_, operation) in operations.iter().filter(|one| one.0 == role) {
                operation.assert_denied(&clients, expected).await;
            }
        }
    }
    for (role, name, expected) in [
        ("lock or read", "claim", WRONG_ROLE),
        ("lock or read", "other-tenants", WRONG_TENANT),
        ("root", "no-root", WRONG_ROLE),
        ("root", "admin", WRONG_TENANT),
        ("root", "other-tenants", WRONG_TENANT),
    ] {
        let (_, operation) = operations.iter().find(|one| one.0 == role).unwrap();
        let clients = clients.with_token(token_of(name));
        operation.assert_denied(&clients, expected).await;
    }
    assert_eq!(f.redis.dump().await, before);

    for (roles, operation) in operations {
        for role in roles.split(" or ") {
            let result = operation.run(&clients.with_token(token_of(role))).await;
            assert!(result.is_ok(), "{operation:?}: {result:?}");
        }
    }
}

#[tokio::test]
async fn client_certificates() {
    let (stores, certificates) = (Stores::start(Backend::Redis).await, certificates());
    let mut cases = vec![(None, "bank", ROLES.to_vec(), WRONG_TENANT)];
    cases.extend(ROLES.map(|role| (Some(role), TENANT, all_but(role), WRONG_ROLE)));
    for (missing, tenant, roles, expected) in cases {
        let file = CredentialsFile::new(&[certificate_rule("worker", tenant, &roles)]);
        let (_server, clients) = serve_mtls(&stores, &file, certificates.path()).await;
        for (role, operation) in Operation::all() {
            if missing.is_none_or(|missing| missing == role) {
                operation.assert_denied(&clients, expected).await;
            }
        }
    }
    assert!(stores.redis.dump().await.is_empty());
}

#[tokio::test]
async fn health_is_public_and_reflection_is_not() {
    let file = credentials();
    let (f, _) = start(Backend::Redis, &file).await;
    let channel = f.service.channel().await;
    assert_eq!(health(&channel, "").await, ServingStatus::Serving);
    let reflect = async |token: Option<&str>| {
        let request = tokio_stream::once(ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        });
        let mut client = ServerReflectionClient::new(channel.clone());
        let result = client
            .server_reflection_info(with_bearer(token, request))
            .await;
        result.err().map(|status| error_details(&status).reason)
    };
    assert_eq!(reflect(Some(&token_of("read"))).await, None);
    for (token, expected) in bad_tokens("read") {
        // Reflection belongs to no tenant.
        let expected = (expected != WRONG_TENANT).then(|| expected.1.to_owned());
        assert_eq!(reflect(token.as_deref()).await, expected, "{token:?}");
    }
}

#[tokio::test]
async fn tenant_defaults_to_the_credentials() {
    let file = credentials();
    let (f, clients) = start(Backend::Redis, &file).await;
    let worker = clients.with_token(token_of("claim"));
    worker.call(claim(KEY, "a")).await.unwrap();
    let mut lookup = with_bearer(Some(&token_of("read")), get_claim(KEY));
    lookup.get_mut().tenant = TENANT.to_owned();
    let found = f.admin().get_claim(lookup).await.unwrap().into_inner();
    assert_eq!(found.claim.unwrap().tenant, TENANT);
    let lease = in_tenant("", claim_ref(KEY, "a"));
    open(&worker).await.unwrap().renew(&lease).await;

    let ambiguous = clients.with_token(token_of("other-tenants"));
    let status = ambiguous.call(claim(KEY, "a")).await.unwrap_err();
    assert_eq!(
        error_details(&status),
        invalid("INVALID_FIELD", &["tenant"])
    );
}
