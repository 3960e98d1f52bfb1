//! Connection settings.

use std::time::Duration;

/// How connections are treated.
#[derive(Clone, Copy, Debug)]
pub struct ServeSettings {
    /// Connections at once.
    pub max_connections: usize,
    /// Bytes of memory for requests and answers, beside what each connection always has.
    pub request_memory: usize,
    /// Bytes of one message.
    pub max_message: usize,
    /// About when a connection is ended; none lets it last.
    pub max_connection_age: Option<Duration>,
    /// How long it may then still be open.
    pub drain_grace: Duration,
}
