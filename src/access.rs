//! Who may ask: what a caller presents is held against the credentials in force.
//!
//! `file` reads a file of them, `credentials` is the set that comes of it, and `gate` holds the set and replaces it. Another
//! kind of credential is a table of the file, a `Proof`, and what `Credentials::find` does with what is presented.

mod authentication;
mod certificate;
mod credentials;
mod credentials_file;
mod federated;
mod file_watcher;
mod jwt;
mod keys;
mod token;

pub use authentication::{BadCredentials, Gate};
pub use credentials::{Caller, Credentials};
pub use credentials_file::{Table, Wrong, check};
pub use file_watcher::{Contents, Unreadable, WatchedFiles};
pub use keys::{BadKeys, NoKeys, NotFetched};
pub use token::{Digest, NewToken};

/// What a caller shows of itself with a call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Presented<'a> {
    /// The header `authorization`.
    pub authorization: Option<&'a [u8]>,
    /// The certificate of its connection, in DER, which an authority of ours has signed.
    pub certificate: Option<&'a [u8]>,
}
