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

#[deprecated(note = "renamed to `PresentedCredentials`")]
#[doc(hidden)]
pub type Presented<'a> = PresentedCredentials<'a>;

#[deprecated(note = "renamed to `CredentialEntry`")]
#[doc(hidden)]
pub type Table<'a> = CredentialEntry<'a>;

#[deprecated(note = "renamed to `ReadError`")]
#[doc(hidden)]
pub type Unreadable = ReadError;

#[deprecated(note = "renamed to `ParseError`")]
#[doc(hidden)]
pub type Wrong = ParseError;

#[deprecated(note = "renamed to `Authenticator`")]
#[doc(hidden)]
pub use Authenticator as Gate;

#[deprecated(note = "renamed to `CredentialsError`")]
#[doc(hidden)]
pub use CredentialsError as BadCredentials;

#[deprecated(note = "renamed to `JwksError`")]
#[doc(hidden)]
pub use JwksError as BadKeys;

#[deprecated(note = "renamed to `KeySourceError`")]
#[doc(hidden)]
pub use KeySourceError as NoKeys;

#[deprecated(note = "renamed to `FetchError`")]
#[doc(hidden)]
pub use FetchError as NotFetched;
