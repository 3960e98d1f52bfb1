//! Who may ask: what a caller presents is held against the credentials in force.
//!
//! `file` reads a file of them, `credentials` is the set that comes of it, and `gate` holds the set and replaces it. Another
//! kind of credential is a table of the file, a `Proof`, and what `Credentials::find` does with what is presented.

mod certificate;
mod credentials;
mod file;
mod files;
mod gate;
mod jwt;
mod keys;
mod token;
mod vouched;

pub use credentials::{Caller, Credentials};
pub use file::{Table, Wrong, check};
pub use files::{Contents, Unreadable, WatchedFiles};
pub use gate::{BadCredentials, Gate};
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
