//! Code shared with the Claimlock server. It is not part of this crate's API and may change in any
//! release.

pub mod pem;
pub mod text_file;
pub mod tls;
