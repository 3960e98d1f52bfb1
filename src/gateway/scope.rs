//! Determines who owns a request's key.

use claimlock_client::middleware::{IdempotencyLayer, Problem};
use claimlock_client::{Client, Policy};
use http::{HeaderName, Request, StatusCode, request};
use sha2::{Digest as _, Sha256};

const SCOPE_MISSING: Problem = Problem::new(
    "scope-missing",
    StatusCode::BAD_REQUEST,
    "Caller not identified",
    "A request with an idempotency key must identify its caller. Send your credentials exactly once.",
);

pub(crate) enum Scope {
    User(HeaderName),
    Credential(HeaderName),
    Shared,
}

#[derive(Clone)]
struct Owner(String);

impl Scope {
    /// Creates a layer whose keys have this scope.
    pub(crate) fn layer(&self, client: Client) -> IdempotencyLayer {
        match self {
            Self::Shared => IdempotencyLayer::shared(client, Policy::MarkUncertain),
            _ => IdempotencyLayer::new(client, Policy::MarkUncertain, of),
        }
    }

    pub(super) fn header(&self) -> Option<&HeaderName> {
        match self {
            Self::User(name) | Self::Credential(name) => Some(name),
            Self::Shared => None,
        }
    }

    /// Records the request's scope for [`of`].
    pub(super) fn attach<B>(&self, request: &mut Request<B>) -> Result<(), Problem> {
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

fn of(request: &request::Parts) -> Option<String> {
    Some(request.extensions.get::<Owner>()?.0.clone())
}
