//! Compatibility re-exports: released paths of items that have moved out of `domain`. The layer
//! check exempts this file. Code in this crate uses the new paths.

/// TLS settings for the gRPC listener.
pub mod tls {
    pub use crate::tls::{ClientCertificates, TlsFiles};
}
