//! `AdminService` and `DataLossService` handlers.

use super::convert;
use crate::access::Caller;
use crate::coordinator::{Coordinator, Operator, QuotaGuard};
use crate::rpc::deadline::TimeLimit;
use crate::rpc::extensions::RequestContext;
use crate::rpc::methods::Policy;
use crate::rpc::middleware::authorization;
use crate::rpc::services::admin_service_server::AdminService;
use crate::rpc::services::data_loss_service_server::DataLossService;
use crate::rpc::status;
use claimlock_client::proto::{
    AcknowledgeDataLossRequest, AcknowledgeDataLossResponse, EndClaimRequest, EndClaimResponse,
    ForceReleaseLockRequest, ForceReleaseLockResponse, GetClaimRequest, GetClaimResponse,
    GetCredentialRequest, GetCredentialResponse, GetLockRequest, GetLockResponse,
    InspectClaimRequest, InspectClaimResponse, ListClaimsRequest, ListClaimsResponse,
    ListDataLossesRequest, ListDataLossesResponse, ListLockWaitersRequest, ListLockWaitersResponse,
    ListLocksRequest, ListLocksResponse, ListUncertainClaimsRequest, ListUncertainClaimsResponse,
    ResolveClaimRequest, ResolveClaimResponse, ResolveInspectedClaimRequest,
    ResolveInspectedClaimResponse,
};
use claimlock_common::log_queue;
use claimlock_domain::failure::Failure;
use std::time::{Duration, Instant};
use tonic::{Request, Response, Status};

#[derive(Clone, Debug)]
pub(in crate::rpc) struct Admin(pub(in crate::rpc) Coordinator);

impl Admin {
    /// Authorizes a request and charges it to a quota until the guard is dropped.
    fn admit<M: Policy>(&self, request: Request<M>) -> Result<(M, Option<QuotaGuard>), Status> {
        let caller = caller(&request);
        let mut message = request.into_inner();
        let guard = authorization::admit(&caller, self.0.quotas(), &mut message);
        Ok((message, guard.map_err(status::from_failure)?))
    }

    /// Admits, parses and runs a request that writes an audit line, unless the log is stalled.
    async fn audited<M: Policy, P, T, F: Future<Output = Result<T, Failure>>>(
        &self,
        request: Request<M>,
        store_timeout: Duration,
        parse: impl FnOnce(M) -> Result<P, Failure>,
        run: impl FnOnce(Operator, P, Instant) -> F,
    ) -> Result<Response<T>, Status> {
        let (operator, deadline) = (operator(&request), RequestContext::of(&request).deadline);
        let (message, _quota_guard) = self.admit(request)?;
        let parsed = parse(message).map_err(status::from_failure)?;
        if !log_queue::is_writable(TimeLimit::within(deadline, log_queue::MAX_LAG).at).await {
            return Err(status::audit_log_unavailable());
        }
        let limit = TimeLimit::within(deadline, store_timeout);
        let response = limit.respond(run(operator, parsed, limit.at).await);
        // Respond after the line has been written, so that a crash cannot lose it. If the log has
        // stalled meanwhile, the line stays queued.
        log_queue::is_writable(limit.at).await;
        response
    }
}

/// Maximum length of the user agent in an audit line.
const MAX_USER_AGENT_CHARS: usize = 200;

/// Identifies the caller for the audit log by credential (if any), address and user agent.
fn operator<T>(request: &Request<T>) -> Operator {
    let context = RequestContext::of(request);
    let mut peer = context
        .peer
        .map_or_else(|| "unknown address".to_owned(), |peer| peer.to_string());
    if let Some(credential) = context.caller.credential() {
        peer = format!("{credential} at {peer}");
    }
    match request
        .metadata()
        .get("user-agent")
        .and_then(|agent| agent.to_str().ok())
    {
        Some(agent) => {
            let agent: String = agent.chars().take(MAX_USER_AGENT_CHARS).collect();
            Operator(format!("{peer} ({agent})"))
        }
        None => Operator(peer),
    }
}

fn caller<T>(request: &Request<T>) -> Caller {
    RequestContext::of(request).caller.clone()
}

fn time_limit<T>(request: &Request<T>, store_timeout: Duration) -> TimeLimit {
    TimeLimit::within(RequestContext::of(request).deadline, store_timeout)
}

#[tonic::async_trait]
impl AdminService for Admin {
    async fn get_credential(
        &self,
        request: Request<GetCredentialRequest>,
    ) -> Result<Response<GetCredentialResponse>, Status> {
        let caller = caller(&request);
        let (request, _quota_guard) = self.admit(request)?;
        let response = convert::admin::credential(request, caller.permit());
        response.map(Response::new).map_err(status::from_failure)
    }

    async fn get_claim(
        &self,
        request: Request<GetClaimRequest>,
    ) -> Result<Response<GetClaimResponse>, Status> {
        let limit = time_limit(&request, self.0.call_timeout());
        let (request, _quota_guard) = self.admit(request)?;
        let id = convert::admin::claim_id(request);
        let result = async { self.0.get_claim(id?, limit.at).await };
        limit.respond(result.await.map(convert::admin::get_claim_response))
    }

    async fn list_claims(
        &self,
        request: Request<ListClaimsRequest>,
    ) -> Result<Response<ListClaimsResponse>, Status> {
        let limit = time_limit(&request, self.0.call_timeout());
        let caller = caller(&request);
        let (mut request, _quota_guard) = self.admit(request)?;
        let is_oldest = convert::admin::take_oldest(&mut request.page_token);
        let list = convert::admin::list_claims(request, caller.permit());
        let result = async {
            match is_oldest {
                true => Ok(self.0.oldest_claim(&list?)),
                false => self.0.list_claims(list?, limit.at).await,
            }
        };
        limit.respond(result.await.map(convert::admin::list_claims_response))
    }

    async fn resolve_claim(
        &self,
        request: Request<ResolveClaimRequest>,
    ) -> Result<Response<ResolveClaimResponse>, Status> {
        let parse = |request| convert::admin::resolve_claim(request, self.0.limits());
        let run = |operator, request, at| self.0.resolve_claim(operator, request, at);
        let response = self.audited(request, self.0.call_timeout(), parse, run);
        Ok(response.await?.map(convert::admin::resolve_claim_response))
    }

    async fn inspect_claim(
        &self,
        request: Request<InspectClaimRequest>,
    ) -> Result<Response<InspectClaimResponse>, Status> {
        let (timeout, parse) = (self.0.call_timeout(), convert::inspected::claim_id);
        if request.get_ref().with_checkpoint {
            let run = |reader, id, at| self.0.inspect_claim(id, Some(reader), at);
            let response = self.audited(request, timeout, parse, run);
            return Ok(response.await?.map(convert::inspected::inspect_response));
        }
        let limit = time_limit(&request, timeout);
        let (request, _quota_guard) = self.admit(request)?;
        let result = async { self.0.inspect_claim(parse(request)?, None, limit.at).await };
        limit.respond(result.await.map(convert::inspected::inspect_response))
    }

    async fn list_uncertain_claims(
        &self,
        request: Request<ListUncertainClaimsRequest>,
    ) -> Result<Response<ListUncertainClaimsResponse>, Status> {
        let limit = time_limit(&request, self.0.call_timeout());
        let caller = caller(&request);
        let (request, _quota_guard) = self.admit(request)?;
        let scan = request.scan;
        let list = convert::inspected::list(request, caller.permit());
        let result = async { self.0.list_uncertain_claims(list?, scan, limit.at).await };
        limit.respond(result.await.map(convert::inspected::list_response))
    }

    async fn resolve_inspected_claim(
        &self,
        request: Request<ResolveInspectedClaimRequest>,
    ) -> Result<Response<ResolveInspectedClaimResponse>, Status> {
        let parse = |request| convert::inspected::change(request, self.0.limits());
        let run = |operator, request, at| self.0.change_claim(operator, request, at);
        let response = self.audited(request, self.0.call_timeout(), parse, run);
        Ok(response.await?.map(convert::inspected::change_response))
    }

    async fn end_claim(
        &self,
        request: Request<EndClaimRequest>,
    ) -> Result<Response<EndClaimResponse>, Status> {
        let parse = convert::admin::end_claim;
        let run = |operator, request, at| self.0.end_claim(operator, request, at);
        let response = self.audited(request, self.0.call_timeout(), parse, run);
        Ok(response.await?.map(convert::admin::end_claim_response))
    }

    async fn get_lock(
        &self,
        request: Request<GetLockRequest>,
    ) -> Result<Response<GetLockResponse>, Status> {
        let limit = time_limit(&request, self.0.lock_timeout());
        let (request, _quota_guard) = self.admit(request)?;
        let id = convert::admin::lock_id(request);
        let result = async { self.0.get_lock(id?, limit.at).await };
        limit.respond(result.await.map(convert::admin::get_lock_response))
    }

    async fn list_lock_waiters(
        &self,
        request: Request<ListLockWaitersRequest>,
    ) -> Result<Response<ListLockWaitersResponse>, Status> {
        let limit = time_limit(&request, self.0.lock_timeout());
        let (ListLockWaitersRequest { tenant, resource }, _quota_guard) = self.admit(request)?;
        let id = convert::admin::lock_id(GetLockRequest { tenant, resource });
        let result = async { self.0.list_waiters(id?, limit.at).await };
        limit.respond(result.await.map(convert::locks::waiters_response))
    }

    async fn list_locks(
        &self,
        request: Request<ListLocksRequest>,
    ) -> Result<Response<ListLocksResponse>, Status> {
        let limit = time_limit(&request, self.0.lock_timeout());
        let caller = caller(&request);
        let (mut request, _quota_guard) = self.admit(request)?;
        let is_oldest = convert::admin::take_oldest(&mut request.page_token);
        let list = convert::admin::list_locks(request, caller.permit());
        let result = async {
            match is_oldest {
                true => Ok(self.0.stalled_lock(&list?)),
                false => self.0.list_locks(list?, limit.at).await,
            }
        };
        limit.respond(result.await.map(convert::admin::list_locks_response))
    }

    async fn force_release_lock(
        &self,
        request: Request<ForceReleaseLockRequest>,
    ) -> Result<Response<ForceReleaseLockResponse>, Status> {
        let parse = convert::admin::force_release_lock;
        let run = |operator, request, at| self.0.force_release_lock(operator, request, at);
        let response = self.audited(request, self.0.lock_timeout(), parse, run);
        Ok(response.await?.map(convert::admin::force_release_response))
    }
}

#[tonic::async_trait]
impl DataLossService for Admin {
    async fn list_data_losses(
        &self,
        request: Request<ListDataLossesRequest>,
    ) -> Result<Response<ListDataLossesResponse>, Status> {
        let limit = time_limit(&request, self.0.call_timeout());
        let (request, _quota_guard) = self.admit(request)?;
        convert::data_loss::list(request).map_err(status::from_failure)?;
        let losses = limit.map_failure(self.0.list_data_losses(limit.at).await)?;
        let losses = losses
            .into_iter()
            .map(convert::data_loss::to_proto)
            .collect();
        Ok(Response::new(ListDataLossesResponse { losses }))
    }

    async fn acknowledge_data_loss(
        &self,
        request: Request<AcknowledgeDataLossRequest>,
    ) -> Result<Response<AcknowledgeDataLossResponse>, Status> {
        let parse = convert::data_loss::acknowledgement;
        let run = |operator, request, at| self.0.acknowledge_data_loss(operator, request, at);
        let response = self.audited(request, self.0.call_timeout(), parse, run);
        let acknowledged = Some(response.await?.into_inner());
        Ok(Response::new(AcknowledgeDataLossResponse { acknowledged }))
    }
}
