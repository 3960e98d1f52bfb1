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

pub(crate) use authentication::{Authenticator, CredentialsError};
pub use credentials_file::CredentialEntry;
pub(crate) use credentials_file::check;
pub(crate) use file_watcher::{Contents, ReadError, WatchedFiles};
pub(crate) use identity::Caller;
pub(crate) use identity::Rejection;
pub(crate) use keys::KeySourceError;
pub use token::Digest;
pub(crate) use token::NewToken;

/// The credentials sent with a request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PresentedCredentials<'a> {
    /// The `authorization` header.
    pub authorization: Option<&'a [u8]>,
    /// The connection's client certificate in DER, already verified against the trusted CAs.
    pub certificate: Option<&'a [u8]>,
}
