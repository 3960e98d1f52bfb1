//! Determines who owns a request's key.

use claimlock_client::middleware::Problem;
use clap::Args;
use http::{HeaderName, Request, StatusCode, request};
use sha2::{Digest as _, Sha256};

const SCOPE_MISSING: Problem = Problem::new(
    "scope-missing",
    StatusCode::BAD_REQUEST,
    "Caller not identified",
    "A request with an idempotency key must identify its caller. Send your credentials exactly once.",
);

#[derive(Args)]
#[group(required = true, multiple = false)]
pub(crate) struct ScopeArgs {
    /// Keys belong to the user in this header. A trusted proxy must authenticate callers and set it
    #[arg(long, value_name = "NAME")]
    scope_header: Option<HeaderName>,

    /// Keys belong to the SHA-256 of this header, such as authorization or x-api-key
    #[arg(long, value_name = "NAME")]
    scope_credential_header: Option<HeaderName>,

    /// All callers share their keys, so anyone who knows a key can receive its response
    #[arg(long)]
    scope_shared: bool,
}

pub(crate) enum Scope {
    User(HeaderName),
    Credential(HeaderName),
    Shared,
}

impl From<ScopeArgs> for Scope {
    fn from(args: ScopeArgs) -> Self {
        let credential = args.scope_credential_header.map(Self::Credential);
        args.scope_header
            .map(Self::User)
            .or(credential)
            .unwrap_or(Self::Shared)
    }
}

#[derive(Clone)]
struct Owner(String);

impl Scope {
    pub(crate) fn header(&self) -> Option<&HeaderName> {
        match self {
            Self::User(name) | Self::Credential(name) => Some(name),
            Self::Shared => None,
        }
    }

    /// Records the request's scope for [`of`].
    pub(crate) fn attach<B>(&self, request: &mut Request<B>) -> Result<(), Problem> {
        let Some(name) = self.header() else {
            return Ok(());
        };
        let mut values = request.headers().get_all(name).into_iter();
        // The upstream might read another of several values.
        let value = values
            .next()
            .filter(|value| !value.is_empty() && values.next().is_none());
        let value = value.ok_or(SCOPE_MISSING)?.as_bytes();
        let owner = match self {
            Self::Credential(_) => {
                let digest = Sha256::digest(value);
                digest.iter().fold("sha256:".to_owned(), |text, byte| {
                    text + &format!("{byte:02x}")
                })
            }
            _ => String::from_utf8(value.to_vec()).map_err(|_| SCOPE_MISSING)?,
        };
        request.extensions_mut().insert(Owner(owner));
        Ok(())
    }
}

pub(crate) fn of(request: &request::Parts) -> Option<String> {
    Some(request.extensions.get::<Owner>()?.0.clone())
}
