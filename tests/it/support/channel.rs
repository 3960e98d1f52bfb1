//! Captures the notifications that scripts publish to server instances.

use super::BOUND;
use super::redis::RedisServer;
use futures_util::StreamExt;
use redis::aio::{MultiplexedConnection, PubSubStream};

const PREFIX: &str = "cl:w:";
/// A sentinel, which is never the name of an instance.
const END: &str = "end of notifications";

/// A subscription to the channels of all instances.
pub struct Channel(PubSubStream);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    pub service: String,
    pub message: Vec<u8>,
}

impl Channel {
    pub async fn listen(server: &RedisServer) -> Self {
        let client = redis::Client::open(server.admin_url()).unwrap();
        let mut connection = client.get_async_pubsub().await.unwrap();
        let subscribed = connection.psubscribe(format!("{PREFIX}*")).await;
        subscribed.unwrap();
        Self(connection.into_on_message())
    }

    /// The notifications that scripts on this connection have published since the last call.
    pub async fn notifications(
        &mut self,
        mut connection: MultiplexedConnection,
    ) -> Vec<Notification> {
        // Other listeners publish markers too.
        let marker = claimlock_client::new_token();
        let () = redis::cmd("PUBLISH")
            .arg(format!("{PREFIX}{END}"))
            .arg(&marker)
            .query_async(&mut connection)
            .await
            .unwrap();
        let mut received = Vec::new();
        loop {
            let message = tokio::time::timeout(BOUND, self.0.next())
                .await
                .unwrap()
                .unwrap();
            let service = message.get_channel_name().strip_prefix(PREFIX);
            let service = service.unwrap().to_owned();
            let message = message.get_payload_bytes().to_vec();
            if service != END {
                received.push(Notification { service, message });
            } else if message == marker.as_bytes() {
                return received;
            }
        }
    }
}
