//! Code shared with the Claimlock server. It is not part of this crate's API and may change in any
//! release.

#[cfg(feature = "tower")]
pub mod headers;
pub mod ids;
pub mod pem;
pub mod text_file;
pub mod tls;

use sha2::{Digest as _, Sha256};

pub use crate::connection::Connection;

/// The name under which the server knows a lock. Text that it would refuse for its characters or
/// its length is hashed. An empty name, or one with a control character, is left for it to refuse.
#[must_use]
pub fn resource_name(name: &str) -> String {
    if is_valid_resource(name) || name.is_empty() || name.contains(char::is_control) {
        return name.to_owned();
    }
    format!("utf8-sha256:{}", ids::hex(&Sha256::digest(name)))
}

pub(crate) fn is_valid_resource(name: &str) -> bool {
    (1..=255).contains(&name.len()) && name.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}

/// The holder name of a claim or lock that names none.
#[must_use]
pub fn default_holder() -> String {
    static HOST: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(|| whoami::hostname().unwrap_or_else(|_| "unknown".into()));
    format!("{:.64} pid {}", *HOST, std::process::id())
}
