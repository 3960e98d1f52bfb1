//! Raw connections without retries or deadlines, for benchmarks.

use crate::client::{Client, Shared};
use crate::credential::RESUMABLE;
use crate::failure::Failure;
use crate::proto;
use crate::proto::coordination_service_client::CoordinationServiceClient;
use crate::proto::pipeline_request::Call;
use crate::proto::pipeline_response::Result as Outcome;
use crate::time;
use crate::transport::{Channel, MAX_MESSAGE};
use std::sync::Arc;
use tokio::time::Instant;
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Request, Response, Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// A dedicated connection for benchmarks. Calls have no deadlines, retries or client-side cleanup
/// on cancellation, so applications should use [`crate::Client`]. Clones share the connection.
#[derive(Clone)]
pub struct Connection {
    stub: CoordinationServiceClient<Channel>,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}

impl Connection {
    /// Opens a connection with the client's settings, and verifies it with a health check.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable.
    pub async fn open(client: &Client) -> Result<Self, Failure> {
        let channel = client.shared.channels.open();
        let deadline = time::later(Instant::now(), client.call_timeout);
        let mut health = HealthClient::new(channel.clone());
        let check = health.check(HealthCheckRequest::default());
        match tokio::time::timeout_at(deadline, check).await {
            Ok(response) => response.map_err(|status| Failure::at(client.endpoint(), status))?,
            Err(_) => return Err(Failure::deadline_exceeded(client.endpoint())),
        };
        let stub = CoordinationServiceClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE);
        Ok(Self {
            stub,
            shared: client.shared.clone(),
        })
    }
}

macro_rules! calls {
    ($($call:ident by $method:ident;)+) => {
        impl Connection {
            /// Sends one unary RPC.
            ///
            /// # Errors
            ///
            /// Fails on a transport error or if the request is rejected.
            pub async fn call(&mut self, call: Call) -> Result<Outcome, Failure> {
                let result = match call {
                    $(Call::$call(message) => {
                        let request = self.request(message);
                        let result = self.stub.$method(request).await;
                        result.map(|response| Outcome::$call(response.into_inner()))
                    })+
                    Call::Cancel(_) => Err(Status::invalid_argument("only a call on a stream can be cancelled")),
                };
                result.map_err(|status| Failure::at(self.shared.endpoint(), status))
            }
        }
    };
}

calls! {
    Claim by claim;
    RenewClaim by renew_claim;
    Complete by complete;
    Abandon by abandon;
    AcquireLock by acquire_lock;
    RenewLock by renew_lock;
    ReleaseLock by release_lock;
}

impl Connection {
    /// Opens a KeepAlive stream. The server may not accept it until the first message is sent.
    ///
    /// # Errors
    ///
    /// Fails if the stream cannot be opened. Later errors are yielded by the stream.
    pub async fn keep_alive<M>(
        &mut self,
        messages: M,
    ) -> Result<impl Stream<Item = Result<proto::KeepAliveResponse, Failure>> + use<M>, Failure>
    where
        M: Stream<Item = proto::KeepAliveRequest> + Send + 'static,
    {
        let request = self.request(messages);
        let responses = self.stub.keep_alive(request).await;
        self.map_errors(responses)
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
        let request = self.request(messages);
        let responses = self.stub.pipeline(request).await;
        self.map_errors(responses)
    }

    fn map_errors<A>(
        &self,
        responses: Result<Response<Streaming<A>>, Status>,
    ) -> Result<impl Stream<Item = Result<A, Failure>> + use<A>, Failure> {
        let shared = self.shared.clone();
        let failure = move |status| Failure::at(shared.endpoint(), status);
        match responses {
            Ok(responses) => Ok(responses
                .into_inner()
                .map(move |response| response.map_err(&failure))),
            Err(status) => Err(failure(status)),
        }
    }

    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        self.shared.metadata.apply(request.metadata_mut());
        // Nothing here retries, so the server must not rotate these waits and streams.
        request.metadata_mut().remove(RESUMABLE);
        request
    }
}
