//! Reconciles the connection limit with the file descriptor limit.

use crate::config::Config;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Descriptors reserved for HTTP connections, logs and the runtime.
const RESERVED_FDS: u64 = 512;

/// Raises the soft `RLIMIT_NOFILE` if needed and returns the effective gRPC connection limit. This
/// is lower than configured if clients could otherwise use up the descriptors needed for Redis and
/// PostgreSQL.
pub(super) fn max_connections(settings: &Config) -> usize {
    let wanted = settings.max_connections as usize;
    let reserved =
        RESERVED_FDS + u64::from(settings.redis_connections + settings.ledger.connections);
    let needed = reserved + wanted as u64;
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        return wanted;
    };
    if soft >= needed || setrlimit(Resource::RLIMIT_NOFILE, needed.min(hard), hard).is_ok() {
        let open = soft.max(needed.min(hard));
        let capacity = usize::try_from(open.saturating_sub(reserved)).unwrap_or(wanted);
        if capacity < wanted {
            tracing::warn!(
                connections = capacity,
                open_files = hard,
                "max-connections reduced to fit the open file limit; raise the limit (ulimit -n)"
            );
        }
        return capacity.clamp(1, wanted);
    }
    wanted
}
