//! Every unary RPC, with the role that it requires and a valid request.

use super::credentials::with_bearer;
use super::requests::*;
use super::service::{Admin, Coordination, Service, channel, coordination};
use claimlock_client::proto::data_loss_service_client::DataLossServiceClient;
use claimlock_client::proto::resolve_claim_request::Resolution;
use claimlock_client::proto::*;
use futures_util::future::{BoxFuture, join_all};
use prost::Message;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tonic::Status;

/// Clients of the gRPC services. `coordination` has its own connection.
#[derive(Debug, Clone)]
pub struct Clients {
    pub coordination: Coordination,
    pub admin: Admin,
    pub data_loss: DataLossServiceClient<tonic::transport::Channel>,
    /// The bearer token of each call.
    pub token: Option<String>,
    /// Overrides the tenant of each request.
    pub tenant: Option<&'static str>,
}

impl Clients {
    pub async fn of(service: &Service) -> Self {
        Self::at(service.grpc).await
    }

    pub async fn at(address: SocketAddr) -> Self {
        let channel = channel(address).await;
        Self {
            coordination: coordination(address).await,
            admin: Admin::new(channel.clone()),
            data_loss: DataLossServiceClient::new(channel),
            token: None,
            tenant: None,
        }
    }

    pub fn with_token(&self, token: impl Into<Option<String>>) -> Self {
        Self {
            token: token.into(),
            ..self.clone()
        }
    }

    pub async fn call(&self, request: impl Call) -> Result<(), Status> {
        request.call(&mut self.clone(), None).await
    }
}

/// The request of a unary RPC.
pub trait Call: Message + Default + Clone + 'static {
    const METHOD: &'static str;

    fn call(
        self,
        clients: &mut Clients,
        timeout: Option<Duration>,
    ) -> impl Future<Output = Result<(), Status>> + Send;
}

type Sender = fn(Clients, &[u8], Option<Duration>) -> BoxFuture<'static, Result<(), Status>>;

/// A unary RPC with an encoded request.
#[derive(Debug, Clone)]
pub struct Rpc {
    pub method: &'static str,
    pub role: &'static str,
    pub request: Vec<u8>,
    sender: Sender,
}

impl Rpc {
    pub fn new<R: Call>(role: &'static str, request: R) -> Self {
        Self {
            method: R::METHOD,
            role,
            request: request.encode_to_vec(),
            sender: |mut clients, bytes, timeout| {
                let request = R::decode(bytes).unwrap();
                Box::pin(async move { request.call(&mut clients, timeout).await })
            },
        }
    }

    /// Overrides fields of the request: in protobuf, the last occurrence of a field wins.
    pub fn with(&self, encoded_fields: &[u8]) -> Self {
        Self {
            request: [&self.request, encoded_fields].concat(),
            ..*self
        }
    }

    pub async fn send(&self, clients: &Clients) -> Result<(), Status> {
        (self.sender)(clients.clone(), &self.request, None).await
    }
}

macro_rules! rpcs {
    ($($name:literal, $role:literal, $client:ident.$method:ident($request:ident = $sample:expr);)*) => {
        $(impl Call for $request {
            const METHOD: &'static str = $name;

            async fn call(self, clients: &mut Clients, timeout: Option<Duration>) -> Result<(), Status> {
                let mut request = with_bearer(clients.token.as_deref(), self);
                if let Some(tenant) = clients.tenant {
                    request.get_mut().tenant = tenant.to_owned();
                }
                if let Some(timeout) = timeout {
                    request.set_timeout(timeout);
                }
                clients.$client.$method(request).await.map(drop)
            }
        })*

        pub fn rpcs() -> Vec<Rpc> {
            vec![$(Rpc::new::<$request>($role, $sample)),*]
        }
    };
}

/// The key and resource of the sample requests.
pub const KEY: &str = "key-of-a-test";
pub const RESOURCE: &str = "resource-of-a-test";

// The validation, access and error tests run every row. `validation::every_rpc_has_a_sample` fails if one is missing.
rpcs! {
    "Claim", "claim", coordination.claim(ClaimRequest = claim(KEY, "a"));
    "RenewClaim", "claim", coordination.renew_claim(RenewClaimRequest = renew_claim(KEY, "a"));
    "Complete", "claim", coordination.complete(CompleteRequest = complete(KEY, "a", b"done"));
    "Abandon", "claim", coordination.abandon(AbandonRequest = abandon(KEY, "a", AbandonEffect::None));
    "AcquireLock", "lock", coordination.acquire_lock(AcquireLockRequest = acquire(RESOURCE, "a"));
    "RenewLock", "lock", coordination.renew_lock(RenewLockRequest = renew_lock(RESOURCE, "a"));
    "ReleaseLock", "lock", coordination.release_lock(ReleaseLockRequest = release(RESOURCE, "a"));
    "TransferLock", "lock", coordination.transfer_lock(TransferLockRequest = transfer(RESOURCE, "a", "b"));
    "WatchLock", "lock or read", coordination.watch_lock(WatchLockRequest = watch_lock(RESOURCE, 0, Duration::ZERO));
    "GetClaim", "read", admin.get_claim(GetClaimRequest = get_claim(KEY));
    "ListClaims", "read", admin.list_claims(ListClaimsRequest = Default::default());
    "ResolveClaim", "resolve", admin.resolve_claim(ResolveClaimRequest = resolve_claim(KEY, 1));
    "InspectClaim", "read", admin.inspect_claim(InspectClaimRequest = inspect_claim(KEY, false));
    "ListUncertainClaims", "read", admin.list_uncertain_claims(ListUncertainClaimsRequest = Default::default());
    "ResolveInspectedClaim", "resolve", admin.resolve_inspected_claim(ResolveInspectedClaimRequest = resolve_inspected(KEY));
    "EndClaim", "resolve", admin.end_claim(EndClaimRequest = end_claim(KEY, 1));
    "GetLock", "read", admin.get_lock(GetLockRequest = get_lock(RESOURCE));
    "ListLocks", "read", admin.list_locks(ListLocksRequest = Default::default());
    "ListLockWaiters", "read", admin.list_lock_waiters(ListLockWaitersRequest = list_waiters(RESOURCE));
    "GetCredential", "read", admin.get_credential(GetCredentialRequest = Default::default());
    "ForceReleaseLock", "admin", admin.force_release_lock(ForceReleaseLockRequest = force_release(RESOURCE));
    "ListDataLosses", "read", data_loss.list_data_losses(ListDataLossesRequest = Default::default());
    "AcknowledgeDataLoss", "root", data_loss.acknowledge_data_loss(AcknowledgeDataLossRequest = acknowledge_loss());
}

pub type Results = BTreeMap<&'static str, Result<(), Status>>;

/// Sends the requests that use a store concurrently, and returns the results by method.
pub async fn call_all(clients: &Clients, mut rpcs: Vec<Rpc>, timeout: Option<Duration>) -> Results {
    rpcs.retain(|rpc| rpc.method != "GetCredential");
    let send = |rpc: &Rpc| (rpc.sender)(clients.clone(), &rpc.request, timeout);
    let results = join_all(rpcs.iter().map(send)).await;
    rpcs.iter().map(|rpc| rpc.method).zip(results).collect()
}

/// [`call_all`] without the RPCs for inspecting uncertain claims and data losses.
pub async fn each_call(clients: &Clients, timeout: Option<Duration>) -> Results {
    let mut rpcs = rpcs();
    rpcs.retain(|rpc| !rpc.method.contains("Inspect") && rpc.method != "ListUncertainClaims");
    rpcs.retain(|rpc| !rpc.method.contains("DataLoss"));
    call_all(clients, rpcs, timeout).await
}

pub fn watch_lock(resource: &str, known_fencing_token: i64, wait: Duration) -> WatchLockRequest {
    WatchLockRequest {
        resource: resource.to_owned(),
        known_fencing_token,
        wait: proto_duration(wait),
        ..Default::default()
    }
}

pub fn list_waiters(resource: &str) -> ListLockWaitersRequest {
    ListLockWaitersRequest {
        resource: resource.to_owned(),
        ..Default::default()
    }
}

pub fn get_claim(key: &str) -> GetClaimRequest {
    GetClaimRequest {
        key: key.to_owned(),
        ..GetClaimRequest::default()
    }
}

pub fn inspect_claim(key: &str, with_checkpoint: bool) -> InspectClaimRequest {
    InspectClaimRequest {
        key: key.to_owned(),
        with_checkpoint,
        ..Default::default()
    }
}

/// A valid request whose etag matches no claim.
pub fn resolve_inspected(key: &str) -> ResolveInspectedClaimRequest {
    ResolveInspectedClaimRequest {
        key: key.to_owned(),
        etag: "0".to_owned(),
        reason: "test".to_owned(),
        resolution: Some(resolve_inspected_claim_request::Resolution::Forget(
            Forget {},
        )),
        ..Default::default()
    }
}

pub fn get_lock(resource: &str) -> GetLockRequest {
    GetLockRequest {
        resource: resource.to_owned(),
        ..GetLockRequest::default()
    }
}

pub fn resolve_claim(key: &str, fencing_token: i64) -> ResolveClaimRequest {
    ResolveClaimRequest {
        key: key.to_owned(),
        fencing_token,
        reason: "a test".to_owned(),
        resolution: Some(Resolution::Complete(response(b"resolved"))),
        ..ResolveClaimRequest::default()
    }
}

pub fn end_claim(key: &str, fencing_token: i64) -> EndClaimRequest {
    EndClaimRequest {
        key: key.to_owned(),
        fencing_token,
        reason: "it hangs".to_owned(),
        ..EndClaimRequest::default()
    }
}

/// A valid request whose ID matches no loss.
fn acknowledge_loss() -> AcknowledgeDataLossRequest {
    AcknowledgeDataLossRequest {
        id: Some("0".repeat(12)),
        reason: Some("a test".to_owned()),
        ..Default::default()
    }
}

/// Releases all holders.
pub fn force_release(resource: &str) -> ForceReleaseLockRequest {
    ForceReleaseLockRequest {
        resource: resource.to_owned(),
        reason: "a test".to_owned(),
        ..ForceReleaseLockRequest::default()
    }
}
