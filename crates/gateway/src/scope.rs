//! Determines who owns a request's key.

use claimlock_client::internal::is_placeholder;
use claimlock_client::middleware::{IdempotencyLayer, Problem};
use claimlock_client::{Client, Policy};
use http::header::HOST;
use http::{HeaderName, Request, StatusCode, request};
use sha2::{Digest as _, Sha256};

const SCOPE_MISSING: Problem = Problem::new(
    "scope-missing",
    StatusCode::BAD_REQUEST,
    "Caller not identified",
    "A request with an idempotency key must identify its caller. Send your credentials exactly once.",
);

/// How a header contributes to the scope.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Credential,
    User,
    Optional,
}

/// The headers that identify a caller, sorted by name. Empty if all callers share their keys.
pub(crate) struct Scope(Vec<(HeaderName, Role)>);

#[derive(Clone)]
struct Owner(String);

impl Scope {
    pub(crate) fn new(
        credential: Vec<HeaderName>,
        user: Vec<HeaderName>,
        optional: Vec<HeaderName>,
    ) -> Self {
        let mut headers = Vec::new();
        for (names, role) in [
            (credential, Role::Credential),
            (user, Role::User),
            (optional, Role::Optional),
        ] {
            headers.extend(names.into_iter().map(|name| (name, role)));
        }
        headers.sort_by_key(|(name, role)| (name.to_string(), *role));
        headers.dedup_by_key(|(name, _)| name.clone());
        Self(headers)
    }

    /// Creates a layer whose keys have this scope.
    pub(crate) fn layer(&self, client: Client) -> IdempotencyLayer {
        match self.0[..] {
            [] => IdempotencyLayer::shared(client, Policy::MarkUncertain),
            _ => IdempotencyLayer::new(client, Policy::MarkUncertain, of),
        }
    }

    pub(crate) fn headers(&self) -> impl Iterator<Item = &HeaderName> {
        self.0.iter().map(|(name, _)| name)
    }

    /// Records the request's scope for [`of`].
    pub(super) fn attach<B>(&self, request: &mut Request<B>) -> Result<(), Problem> {
        let mut parts = Vec::new();
        for (name, role) in &self.0 {
            let mut values = request.headers().get_all(name).into_iter();
            // The upstream might read another of several values.
            let value = match (values.next().filter(|it| !it.is_empty()), values.next()) {
                (Some(value), None) => value.as_bytes(),
                (None, None) if *role == Role::Optional => continue,
                _ => return Err(SCOPE_MISSING),
            };
            let value = match role {
                Role::Credential => format!("sha256:{}", hex::encode(Sha256::digest(value))),
                _ => String::from_utf8(value.to_vec()).map_err(|_| SCOPE_MISSING)?,
            };
            if *role == Role::User && is_placeholder(&value) {
                // The layer refuses a request without an owner.
                return Ok(());
            }
            parts.push((name, value));
        }
        // No header value has a line break, so different combinations cannot collide.
        let line = |(name, value): &(&HeaderName, String)| match *name == HOST {
            true => format!("{name}: {}\n", normal_host(value)),
            false => format!("{name}: {value}\n"),
        };
        let owner = match &parts[..] {
            [(_, only)] => only.clone(),
            several => several.iter().map(line).collect(),
        };
        request.extensions_mut().insert(Owner(owner));
        Ok(())
    }
}

fn normal_host(host: &str) -> String {
    let name = host.strip_suffix(":80").or(host.strip_suffix(":443"));
    name.unwrap_or(host).to_ascii_lowercase()
}

fn of(request: &request::Parts) -> Option<String> {
    Some(request.extensions.get::<Owner>()?.0.clone())
}
