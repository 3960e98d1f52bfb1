//! The released API that this crate no longer uses itself: former names, and the functions on the
//! messages of [`crate::proto`], which is generated from `compat/contract.binpb`.

use crate::internal::{self, proto as current, transcode};
use crate::proto::pipeline_request::Call;
use crate::proto::pipeline_response::Result as Outcome;
use crate::{Claim, Client, Failure, Loss, Response, proto};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};

#[cfg(feature = "json")]
#[deprecated(note = "renamed to `DecodeError`")]
#[doc(hidden)]
pub use crate::json::DecodeError as NotAMessage;

impl Claim {
    #[deprecated(note = "renamed to `hand_off`")]
    #[doc(hidden)]
    pub async fn hand_on(self, reason: &str) -> Result<Result<(), Loss>, Failure> {
        self.hand_off(reason).await
    }
}

macro_rules! calls {
    ($($(#[$doc:meta])* $method:ident($request:ident) -> $response:ident;)+) => {
        impl Client {$(
            $(#[$doc])*
            ///
            /// # Errors
            ///
            /// Fails if the request is rejected, or does not succeed before its deadline.
            pub async fn $method(&self, request: proto::$request) -> Result<proto::$response, Failure> {
                let converted: current::$request = transcode(&request);
                drop(request);
                let response: current::$response = self.rpc().$method(converted).await?;
                Ok(transcode(&response))
            }
        )+}
    };
}

calls! {
    /// Claims a key.
    claim(ClaimRequest) -> ClaimResponse;
    /// Extends the lease on a claim.
    renew_claim(RenewClaimRequest) -> RenewClaimResponse;
    /// Stores the result of the work.
    complete(CompleteRequest) -> CompleteResponse;
    /// Abandons a claim.
    abandon(AbandonRequest) -> AbandonResponse;
    /// Acquires a lock.
    acquire_lock(AcquireLockRequest) -> AcquireLockResponse;
    /// Extends the lease on a lock.
    renew_lock(RenewLockRequest) -> RenewLockResponse;
    /// Releases a lock.
    release_lock(ReleaseLockRequest) -> ReleaseLockResponse;
    /// Returns a lock's exclusive holder, optionally waiting for it to change.
    watch_lock(WatchLockRequest) -> WatchLockResponse;
    /// Inspects a claim (admin API).
    get_claim(GetClaimRequest) -> GetClaimResponse;
    /// Lists one page of claims (admin API).
    list_claims(ListClaimsRequest) -> ListClaimsResponse;
    /// Resolves a claim that has no active holder (admin API).
    resolve_claim(ResolveClaimRequest) -> ResolveClaimResponse;
    /// Returns a claim with its etag (admin API).
    inspect_claim(InspectClaimRequest) -> InspectClaimResponse;
    /// Lists one page of uncertain claims with their etags (admin API).
    list_uncertain_claims(ListUncertainClaimsRequest) -> ListUncertainClaimsResponse;
    /// Resolves or extends a claim if its etag still matches (admin API).
    resolve_inspected_claim(ResolveInspectedClaimRequest) -> ResolveInspectedClaimResponse;
    /// Inspects a lock (admin API).
    get_lock(GetLockRequest) -> GetLockResponse;
    /// Lists one page of locks (admin API).
    list_locks(ListLocksRequest) -> ListLocksResponse;
    /// Lists the first waiters of a lock (admin API).
    list_lock_waiters(ListLockWaitersRequest) -> ListLockWaitersResponse;
    /// Returns the roles of the client's credential (admin API).
    get_credential(GetCredentialRequest) -> GetCredentialResponse;
    /// Forcibly releases a lock (admin API).
    force_release_lock(ForceReleaseLockRequest) -> ForceReleaseLockResponse;
}

macro_rules! conversions {
    ($($message:ident => $target:ident),+) => {$(
        impl From<proto::$message> for $target {
            fn from(message: proto::$message) -> Self {
                transcode::<current::$message>(&message).into()
            }
        }
    )+};
}

conversions!(CallError => Failure, Unavailable => Failure, Lost => Loss);

impl From<Response> for proto::StoredResponse {
    fn from(response: Response) -> Self {
        transcode(&current::StoredResponse::from(response))
    }
}

/// A dedicated connection for benchmarks. Calls have no deadlines, retries or client-side cleanup
/// on cancellation, so applications should use [`Client`]. Clones share the connection.
#[derive(Clone)]
pub struct Connection {
    inner: internal::Connection,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.inner.fmt(f)
    }
}

impl Client {
    /// Opens a new [`Connection`] and verifies it with a health check.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable.
    pub async fn new_connection(&self) -> Result<Connection, Failure> {
        self.rpc().connect().await.map(|inner| Connection { inner })
    }
}

impl Connection {
    /// Sends one unary RPC.
    ///
    /// # Errors
    ///
    /// Fails on a transport error or if the request is rejected.
    pub async fn call(&mut self, call: Call) -> Result<Outcome, Failure> {
        let request: current::PipelineRequest = transcode(&proto::PipelineRequest {
            call: Some(call),
            ..Default::default()
        });
        let call = request.call.expect("every released call still exists");
        let response: proto::PipelineResponse = transcode(&current::PipelineResponse {
            result: Some(self.inner.call(call).await?),
            ..Default::default()
        });
        Ok(response
            .result
            .expect("a released call has a released result"))
    }

    #[deprecated(note = "renamed to `call`")]
    #[doc(hidden)]
    pub async fn ask(&mut self, call: Call) -> Result<Outcome, Failure> {
        self.call(call).await
    }

    /// Opens a KeepAlive stream. The server may not accept it until the first message is sent.
    ///
    /// # Errors
    ///
    /// Fails if the stream cannot be opened. Later errors are yielded by the stream.
    pub async fn keep_alive(
        &mut self,
        messages: mpsc::Receiver<proto::KeepAliveRequest>,
    ) -> Result<impl Stream<Item = Result<proto::KeepAliveResponse, Failure>> + use<>, Failure>
    {
        let messages = ReceiverStream::new(messages).map(|message| transcode(&message));
        let responses = self.inner.keep_alive(messages).await?;
        Ok(responses.map(|response| Ok(transcode(&response?))))
    }

    /// Opens a Pipeline stream. Messages that are ready together are batched into one write.
    ///
    /// # Errors
    ///
    /// Fails if the stream cannot be opened. Later errors are yielded by the stream.
    pub async fn pipeline<M>(
        &mut self,
        messages: M,
    ) -> Result<impl Stream<Item = Result<proto::PipelineResponse, Failure>> + use<M>, Failure>
    where
        M: Stream<Item = proto::PipelineRequest> + Send + 'static,
    {
        let messages = messages.map(|message| transcode(&message));
        let responses = self.inner.pipeline(messages).await?;
        Ok(responses.map(|response| Ok(transcode(&response?))))
    }
}
