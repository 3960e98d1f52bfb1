//! Code shared with the Claimlock server. It is not part of this crate's API and may change in any
//! release.

#[cfg(feature = "tower")]
pub mod headers;
pub mod pem;
pub mod text_file;
pub mod tls;

/// The holder name of a claim or lock that names none.
#[must_use]
pub fn default_holder() -> String {
    static HOST: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(|| whoami::hostname().unwrap_or_else(|_| "unknown".into()));
    format!("{:.64} pid {}", *HOST, std::process::id())
}
