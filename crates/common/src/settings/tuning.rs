//! Recognises the URL parameters that only tune an application's own connections.
//!
//! Every driver has its own names for them, and adds more with each release, so a list would
//! always be out of date.

#[rustfmt::skip]
const WORDS: &[&str] = &[
    "timeout", "pool", "conns", "connections", "idle", "lifetime", "maxage", "connage", "keepalive", "healthcheck",
    "retry", "retries", "dials", "buffer", "cache", "threads",
];

/// Whether a parameter is about timeouts, pools, retries or buffers, and not about TLS.
pub fn is_client_tuning(name: &str) -> bool {
    let name = name.replace('_', "").to_ascii_lowercase();
    let has_any = |words: &[&str]| words.iter().any(|word| name.contains(word));
    name.chars().all(|c| c.is_ascii_alphabetic()) && has_any(WORDS) && !has_any(&["ssl", "tls"])
}
