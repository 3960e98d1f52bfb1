//! AdminService: each handler parses, calls, maps and returns.

use super::convert;
use crate::access::Caller;
use crate::coordinator::{Begins, Coordinator, Counted, Operator};
use crate::domain::name::Tenant;
use crate::rpc::deadline::TimeLimit;
use crate::rpc::extensions::Arrived;
use crate::rpc::middleware::authorization::{self, Lists, OfTenant};
use crate::rpc::proto::admin_service_server::AdminService;
use crate::rpc::proto::{
    ForceReleaseLockRequest, ForceReleaseLockResponse, GetClaimRequest, GetClaimResponse,
    GetLockRequest, GetLockResponse, ListClaimsRequest, ListClaimsResponse, ListLocksRequest,
    ListLocksResponse, ResolveClaimRequest, ResolveClaimResponse,
};
use crate::rpc::status;
use std::time::Duration;
use tonic::{Request, Response, Status};

/// The handlers.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct Admin(pub(in crate::rpc) Coordinator);

impl Admin {
    /// Counts a look at what a tenant has.
    fn look(&self, tenant: &str) -> Result<Option<Counted>, Status> {
        let entered = self.0.quotas().enter(tenant, Begins::Look);
        entered.map_err(status::from_failure)
    }

    /// The same of a list. All tenants are looked at on behalf of the caller's own, or of its credential where that is for several.
    fn look_at_list(&self, named: &str, caller: &Caller) -> Result<Option<Counted>, Status> {
        let own = caller.permit().own().map(Tenant::as_str);
        if let Some(tenant) = Some(named).filter(|named| !named.is_empty()).or(own) {
            return self.look(tenant);
        }
        let credential = caller.credential().map_or("", AsRef::as_ref);
        let entered = self.0.quotas().look_at_all(credential);
        entered.map_err(status::from_failure)
    }
}

/// What an audit line has room for.
const LONGEST_AGENT: usize = 200;

/// Without a credential the address is all that is known of who asks, and the program that it says it is.
fn operator<T>(request: &Request<T>) -> Operator {
    let arrived = Arrived::of(request);
    let mut peer = arrived
        .peer
        .map_or_else(|| "unknown address".to_owned(), |peer| peer.to_string());
    if let Some(credential) = arrived.caller.credential() {
        peer = format!("{credential} at {peer}");
    }
    match request
        .metadata()
        .get("user-agent")
        .and_then(|agent| agent.to_str().ok())
    {
        Some(agent) => {
            let agent: String = agent.chars().take(LONGEST_AGENT).collect();
            Operator(format!("{peer} ({agent})"))
        }
        None => Operator(peer),
    }
}

/// A request that its caller may make.
fn admitted<M: OfTenant>(request: Request<M>) -> Result<M, Status> {
    let caller = Arrived::of(&request).caller.clone();
    let mut message = request.into_inner();
    authorization::admit(&caller, &mut message).map_err(status::from_failure)?;
    Ok(message)
}

/// The same of one for a list, with its caller.
fn admitted_list<M: Lists>(request: Request<M>) -> Result<(M, Caller), Status> {
    let caller = Arrived::of(&request).caller.clone();
    let mut message = request.into_inner();
    authorization::admit_list(&caller, &mut message).map_err(status::from_failure)?;
    Ok((message, caller))
}

fn time_limit<T>(request: &Request<T>, store_timeout: Duration) -> TimeLimit {
    TimeLimit::within(Arrived::of(request).deadline, store_timeout)
}

#[tonic::async_trait]
impl AdminService for Admin {
    async fn get_claim(
        &self,
        request: Request<GetClaimRequest>,
    ) -> Result<Response<GetClaimResponse>, Status> {
        let limit = time_limit(&request, self.0.call_timeout());
        let request = admitted(request)?;
        let _counted = self.look(&request.tenant)?;
        let id = convert::admin::claim_id(request);
        let result = async { self.0.get_claim(id?, limit.at).await };
        limit.answer(result.await.map(convert::admin::get_claim_response))
    }

    async fn list_claims(
        &self,
        request: Request<ListClaimsRequest>,
    ) -> Result<Response<ListClaimsResponse>, Status> {
        let limit = time_limit(&request, self.0.call_timeout());
        let (request, caller) = admitted_list(request)?;
        let _counted = self.look_at_list(&request.tenant, &caller)?;
        let list = convert::admin::list_claims(request, caller.permit());
        let result = async { self.0.list_claims(list?, limit.at).await };
        limit.answer(result.await.map(convert::admin::list_claims_response))
    }

    async fn resolve_claim(
        &self,
        request: Request<ResolveClaimRequest>,
    ) -> Result<Response<ResolveClaimResponse>, Status> {
        let limit = time_limit(&request, self.0.call_timeout());
        let operator = operator(&request);
        let resolution = convert::admin::resolve_claim(admitted(request)?, self.0.limits());
        let result = async { self.0.resolve_claim(operator, resolution?, limit.at).await };
        limit.answer(result.await.map(convert::admin::resolve_claim_response))
    }

    async fn get_lock(
        &self,
        request: Request<GetLockRequest>,
    ) -> Result<Response<GetLockResponse>, Status> {
        let limit = time_limit(&request, self.0.lock_timeout());
        let request = admitted(request)?;
        let _counted = self.look(&request.tenant)?;
        let id = convert::admin::lock_id(request);
        let result = async { self.0.get_lock(id?, limit.at).await };
        limit.answer(result.await.map(convert::admin::get_lock_response))
    }

    async fn list_locks(
        &self,
        request: Request<ListLocksRequest>,
    ) -> Result<Response<ListLocksResponse>, Status> {
        let limit = time_limit(&request, self.0.lock_timeout());
        let (request, caller) = admitted_list(request)?;
        let _counted = self.look_at_list(&request.tenant, &caller)?;
        let list = convert::admin::list_locks(request, caller.permit());
        let result = async { self.0.list_locks(list?, limit.at).await };
        limit.answer(result.await.map(convert::admin::list_locks_response))
    }

    async fn force_release_lock(
        &self,
        request: Request<ForceReleaseLockRequest>,
    ) -> Result<Response<ForceReleaseLockResponse>, Status> {
        let limit = time_limit(&request, self.0.lock_timeout());
        let operator = operator(&request);
        let release = convert::admin::force_release_lock(admitted(request)?);
        let result = async {
            self.0
                .force_release_lock(operator, release?, limit.at)
                .await
        };
        limit.answer(result.await.map(convert::admin::force_release_response))
    }
}
