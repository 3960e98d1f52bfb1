//! Connections on which every call is sent once, as it is: for programs that measure a service.

use crate::call::MAX_MESSAGE;
use crate::client::Shared;
use crate::failure::Failure;
use crate::proto;
use crate::proto::coordination_service_client::CoordinationServiceClient;
use crate::proto::pipeline_request::Call;
use crate::proto::pipeline_response::Result as Outcome;
use crate::{Client, time};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// A connection apart from that of its client. No call on it has a deadline or is tried again, and nothing is given back for a
/// caller that goes away but what the service itself takes back: an application wants the [`Client`]. A clone shares the
/// connection.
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

impl Client {
    /// Makes a new [`Connection`], now. Something answers at its other end.
    ///
    /// # Errors
    ///
    /// Where nobody answers.
    pub async fn new_connection(&self) -> Result<Connection, Failure> {
        let channel = self.shared.channels.open();
        let limit = time::later(Instant::now(), self.call_timeout);
        let mut health = HealthClient::new(channel.clone());
        let asked = health.check(HealthCheckRequest::default());
        match tokio::time::timeout_at(limit, asked).await {
            Ok(answer) => answer.map_err(|status| Failure::at(self.endpoint(), status))?,
            Err(_) => return Err(Failure::deadline_exceeded(self.endpoint())),
        };
        let stub = CoordinationServiceClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE)
            .max_encoding_message_size(MAX_MESSAGE);
        Ok(Connection {
            stub,
            shared: self.shared.clone(),
        })
    }
}

macro_rules! calls {
    ($($call:ident by $method:ident;)+) => {
        impl Connection {
            /// Makes a call by itself.
            ///
            /// # Errors
            ///
            /// Where it could not be answered, or is refused.
            pub async fn ask(&mut self, call: Call) -> Result<Outcome, Failure> {
                let answered = match call {
                    $(Call::$call(message) => {
                        let request = self.request(message);
                        let answered = self.stub.$method(request).await;
                        answered.map(|answer| Outcome::$call(answer.into_inner()))
                    })+
                    Call::Cancel(_) => Err(Status::invalid_argument("only a call on a stream can be cancelled")),
                };
                answered.map_err(|status| Failure::at(self.shared.endpoint(), status))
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
    /// Opens a stream that keeps leases alive. The service may take it only once there is a message.
    ///
    /// # Errors
    ///
    /// Where it could not be opened; the stream itself says why it ended.
    pub async fn keep_alive(
        &mut self,
        messages: mpsc::Receiver<proto::KeepAliveRequest>,
    ) -> Result<impl Stream<Item = Result<proto::KeepAliveResponse, Failure>> + use<>, Failure>
    {
        let request = self.request(ReceiverStream::new(messages));
        let answers = self.stub.keep_alive(request).await;
        self.told(answers)
    }

    /// Opens a stream that carries calls. What is ready when the stream of messages is asked goes out in one write.
    ///
    /// # Errors
    ///
    /// Where it could not be opened; the stream itself says why it ended.
    pub async fn pipeline<M>(
        &mut self,
        messages: M,
    ) -> Result<impl Stream<Item = Result<proto::PipelineResponse, Failure>> + use<M>, Failure>
    where
        M: Stream<Item = proto::PipelineRequest> + Send + 'static,
    {
        let request = self.request(messages);
        let answers = self.stub.pipeline(request).await;
        self.told(answers)
    }

    fn told<A>(
        &self,
        answers: Result<Response<Streaming<A>>, Status>,
    ) -> Result<impl Stream<Item = Result<A, Failure>> + use<A>, Failure> {
        let shared = self.shared.clone();
        let failure = move |status| Failure::at(shared.endpoint(), status);
        match answers {
            Ok(answers) => Ok(answers
                .into_inner()
                .map(move |answer| answer.map_err(&failure))),
            Err(status) => Err(failure(status)),
        }
    }

    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        self.shared.who_asks.tell(request.metadata_mut());
        request
    }
}
