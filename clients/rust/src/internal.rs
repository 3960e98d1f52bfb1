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

/// Whether an ID is blank, or a null or an object that was converted to a string in any language.
#[must_use]
pub fn is_placeholder(id: &str) -> bool {
    // As in `[object Object]`.
    let has_object = id.split("[object ").skip(1).any(|rest| {
        let name = rest.split_once(']').unwrap_or_default().0;
        !name.is_empty() && !name.contains('[')
    });
    // As in `<User object at 0x7f00>`.
    let inside = id.split('<').skip(1);
    let has_address = inside
        .flat_map(|it| it.split(" at 0x").skip(1))
        .any(|rest| {
            let address = rest.split_once('>').unwrap_or_default().0;
            !address.is_empty() && address.bytes().all(|byte| byte.is_ascii_hexdigit())
        });
    has_object
        || has_address
        || id.bytes().all(|byte| matches!(byte, b' ' | b'\t'..=b'\r'))
        || matches!(
            id,
            "None" | "null" | "undefined" | "NaN" | "<nil>" | "AnonymousUser"
        )
}

/// The holder name of a claim or lock that names none.
#[must_use]
pub fn default_holder() -> String {
    static HOST: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(|| whoami::hostname().unwrap_or_else(|_| "unknown".into()));
    format!("{:.64} pid {}", *HOST, std::process::id())
}
