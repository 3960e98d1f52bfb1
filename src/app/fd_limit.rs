//! Files that the process may have open, each connection being one.

use crate::config::Settings;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// What is open beside connections to the gRPC port and to the stores: the HTTP port's, logs, the runtime's own.
const OTHERS: u64 = 512;

/// How many connections there may be: as many as were set, if the system lets the process have as many files open. Connections to
/// the stores are never to fail for want of them.
pub(super) fn room_for(settings: &Settings) -> usize {
    let wanted = settings.max_connections as usize;
    let own = OTHERS + u64::from(settings.redis_connections + settings.ledger.connections);
    let needed = own + wanted as u64;
    let Ok((now, most)) = getrlimit(Resource::RLIMIT_NOFILE) else {
        return wanted;
    };
    if now >= needed || setrlimit(Resource::RLIMIT_NOFILE, needed.min(most), most).is_ok() {
        let open = now.max(needed.min(most));
        let room = usize::try_from(open.saturating_sub(own)).unwrap_or(wanted);
        if room < wanted {
            tracing::warn!(
                connections = room,
                open_files = most,
                "there cannot be as many connections as max-connections says: raise the limit of open files"
            );
        }
        return room.clamp(1, wanted);
    }
    wanted
}
