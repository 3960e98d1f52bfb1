//! Connection settings.

use std::time::Duration;

/// Limits on connections and messages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServeSettings {
    /// Maximum concurrent connections.
    pub max_connections: usize,
    /// Shared memory for requests and responses in bytes, in addition to each connection's
    /// allowance.
    pub request_memory: usize,
    /// Maximum size of a request message in bytes.
    pub max_message: usize,
    /// Maximum connection age, with ±10% jitter. `None` means unlimited.
    pub max_connection_age: Option<Duration>,
    /// Maximum duration of a resumable call. `None` means unlimited.
    pub max_stream_duration: Option<Duration>,
    /// Grace period for a connection that has reached its maximum age.
    pub drain_grace: Duration,
    /// Whether the port also serves the HTTP API.
    pub http_api: bool,
}
