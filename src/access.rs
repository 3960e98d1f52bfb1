//! Authentication with bearer tokens, JWTs and client certificates.
//!
//! `credentials_file` parses the file, `credentials` holds the resulting set, and `authentication`
//! checks requests against it and reloads it. A new kind of credential needs a table in the file, a
//! `Proof` variant and a case in `Credentials::find`.

mod authentication;
mod certificate;
mod credentials;
mod credentials_file;
mod federated;
mod file_watcher;
mod identity;
mod jwt;
mod keys;
mod token;

pub use authentication::{Authenticator, CredentialsError};
pub use credentials::Credentials;
pub use credentials_file::{CredentialEntry, ParseError, check};
pub use file_watcher::{Contents, ReadError, WatchedFiles};
pub use identity::Caller;
pub(crate) use identity::Rejection;
pub use keys::{FetchError, JwksError, KeySourceError};
pub use token::{Digest, NewToken};

/// The credentials sent with a request.
#[derive(Clone, Copy, Debug, Default)]
pub struct PresentedCredentials<'a> {
    /// The `authorization` header.
    pub authorization: Option<&'a [u8]>,
    /// The connection's client certificate in DER, already verified against the trusted CAs.
    pub certificate: Option<&'a [u8]>,
}

pub use crate::compat::aliases::access::*;
