//! Verifies JSON Web Tokens (RFC 7519) from external issuers and maps them to permissions.

mod claims;
#[cfg(test)]
pub(super) mod issuer;
mod signature;
#[cfg(test)]
mod tests;

pub(super) use claims::{ClaimMap, ClaimPath};

use super::identity::now;
use super::keys::{Key, KeySource, Keys};
use claimlock_domain::permit::Permit;
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, AlgorithmFamily, Validation};
use serde::Deserialize;
use serde_json::Value;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Allowed clock skew between the issuer and this server.
const SKEW: Duration = Duration::from_secs(60);
/// Longer tokens are rejected without parsing.
const MAX_BYTES: usize = 16 * 1024;
/// Caps a token's lifetime so that `exp` cannot overflow `SystemTime`. No connection lasts this
/// long.
const MAX_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Which tokens to accept, and which claims hold their tenants and roles. A token never gets more
/// than the rule's own permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct JwtRule {
    /// Must equal `iss` exactly.
    pub(super) issuer: String,
    /// Must equal or be contained in `aud`.
    pub(super) audience: String,
    /// If set, must match `sub`.
    pub(super) subject: Option<Subject>,
    /// Allowed signature algorithms.
    pub(super) algorithms: Vec<Algorithm>,
    /// The source of the issuer's keys.
    pub(super) origin: KeySource,
    /// The claim that lists tenants. If unset, a token gets all of the rule's tenants.
    pub(super) tenant_claim: Option<ClaimPath>,
    /// The claim that lists roles. If unset, a token gets all of the rule's roles.
    pub(super) roles_claim: Option<ClaimPath>,
    /// Translates the values of `tenant_claim`. If unset, they are tenant names.
    pub(super) tenant_map: Option<ClaimMap>,
    /// Translates the values of `roles_claim`. If unset, they are role names.
    pub(super) roles_map: Option<ClaimMap>,
}

/// A pattern for the `sub` claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Exact(String),
    Prefix(String),
}

impl Subject {
    /// Parses an exact name, or a prefix followed by `*`.
    pub(super) fn parse(text: &str) -> Self {
        match text.strip_suffix('*') {
            Some(prefix) => Self::Prefix(prefix.to_owned()),
            None => Self::Exact(text.to_owned()),
        }
    }

    fn matches(&self, subject: &str) -> bool {
        match self {
            Self::Exact(one) => one == subject,
            Self::Prefix(prefix) => subject.starts_with(prefix),
        }
    }
}

/// Parses an asymmetric algorithm. HMAC is excluded because a verifier could forge signatures.
pub(super) fn algorithm(name: &str) -> Option<Algorithm> {
    let algorithm: Algorithm = name.parse().ok()?;
    (algorithm.family() != AlgorithmFamily::Hmac).then_some(algorithm)
}

/// Why a token was rejected. Safe to log: it contains nothing from the token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum JwtError {
    #[error("malformed JWT")]
    Malformed,
    #[error("no rule matches the issuer")]
    Issuer,
    #[error("signature algorithm not allowed")]
    Algorithm,
    #[error("no issuer key matches the kid and algorithm")]
    Key,
    #[error("invalid signature")]
    Signature,
    #[error("token expired")]
    Expired,
    #[error("token not yet valid")]
    TooEarly,
    #[error("audience mismatch")]
    Audience,
    #[error("exp, iss or aud is missing, or a claim has the wrong type")]
    Claims,
    #[error("subject mismatch")]
    Subject,
    #[error("token has no tenant that the rule allows")]
    Tenant,
}

impl From<Error> for JwtError {
    fn from(error: Error) -> Self {
        match error.kind() {
            ErrorKind::InvalidSignature => Self::Signature,
            ErrorKind::InvalidAlgorithm => Self::Algorithm,
            ErrorKind::ExpiredSignature => Self::Expired,
            ErrorKind::ImmatureSignature => Self::TooEarly,
            ErrorKind::InvalidIssuer => Self::Issuer,
            ErrorKind::InvalidAudience => Self::Audience,
            ErrorKind::MissingRequiredClaim(_) | ErrorKind::InvalidClaimFormat(_) => Self::Claims,
            _ => Self::Malformed,
        }
    }
}

/// A token whose header and issuer are parsed but not trusted. Embedded keys and key URLs are
/// ignored.
pub(super) struct Unverified<'a> {
    token: &'a [u8],
    algorithm: Algorithm,
    key: Option<String>,
    issuer: String,
}

#[derive(Deserialize)]
struct IssuerClaim {
    iss: String,
}

impl<'a> Unverified<'a> {
    pub(super) fn read(token: &'a [u8]) -> Result<Self, JwtError> {
        if token.len() > MAX_BYTES {
            return Err(JwtError::Malformed);
        }
        let header = jsonwebtoken::decode_header(token).map_err(|_| JwtError::Malformed)?;
        let claim: IssuerClaim = jsonwebtoken::dangerous::insecure_decode_claims(token)
            .map_err(|_| JwtError::Malformed)?;
        Ok(Self {
            token,
            algorithm: header.alg,
            key: header.kid,
            issuer: claim.iss,
        })
    }
}

/// The permissions and expiry time of a verified token.
#[derive(Debug)]
pub(super) struct Accepted {
    pub(super) permit: Permit,
    pub(super) until: SystemTime,
    /// The signing key.
    pub(super) key: Arc<Key>,
}

impl JwtRule {
    /// Verifies a token against this rule and returns its permissions, limited to `bounds`.
    pub(super) fn accept(
        &self,
        token: &Unverified<'_>,
        keys: &Keys,
        bounds: &Permit,
    ) -> Result<Accepted, JwtError> {
        if token.issuer != self.issuer {
            return Err(JwtError::Issuer);
        }
        if !self.algorithms.contains(&token.algorithm) {
            return Err(JwtError::Algorithm);
        }
        let key = keys.find(token.key.as_deref(), token.algorithm);
        let key = key.ok_or(JwtError::Key)?;
        let claims = self.verify(token, &key)?;
        let subject = claims["sub"].as_str().unwrap_or_default();
        if self
            .subject
            .as_ref()
            .is_some_and(|rule| !rule.matches(subject))
        {
            return Err(JwtError::Subject);
        }
        Ok(Accepted {
            permit: self
                .permit(&claims, subject, bounds)
                .ok_or(JwtError::Tenant)?,
            until: until(&claims)?,
            key,
        })
    }

    /// Verifies the signature, issuer, audience and validity period, and returns the claims.
    fn verify(&self, token: &Unverified<'_>, key: &Key) -> Result<Value, JwtError> {
        signature::use_ring();
        let mut validation = Validation::new(token.algorithm);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.set_issuer(&[&self.issuer]);
        validation.set_audience(&[&self.audience]);
        validation.validate_nbf = true;
        validation.leeway = SKEW.as_secs();
        let read = jsonwebtoken::decode::<Value>(token.token, &key.decoding, &validation)?;
        Ok(read.claims)
    }

    fn permit(&self, claims: &Value, subject: &str, bounds: &Permit) -> Option<Permit> {
        let tenants = self.tenant_claim.as_ref().map(|path| {
            let names = path.names(claims);
            match &self.tenant_map {
                Some(map) => map.translate(&names),
                None => names,
            }
        });
        let roles = self.roles_claim.as_ref().map(|path| match &self.roles_map {
            // A group named "Former Admins" must not match the key "Admins".
            Some(map) if path.is_list(claims) => map.translate(&path.names(claims)),
            Some(map) => map.translate(&path.words(claims)),
            None => path.words(claims),
        });
        bounds.narrowed(subject, tenants, roles)
    }
}

/// The token's expiry time plus the allowed skew. Rejects tokens issued in the future.
fn until(claims: &Value) -> Result<SystemTime, JwtError> {
    let seconds = |claim: &str| claims[claim].as_f64();
    let now = now();
    let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH);
    let since_epoch = since_epoch.unwrap_or_default().as_secs_f64();
    if seconds("iat").is_some_and(|issued| issued > since_epoch + SKEW.as_secs_f64()) {
        return Err(JwtError::TooEarly);
    }
    let left = seconds("exp").ok_or(JwtError::Claims)? - since_epoch;
    let left = left.clamp(-SKEW.as_secs_f64(), MAX_LIFETIME.as_secs_f64());
    Ok(now + Duration::from_secs_f64(left + SKEW.as_secs_f64()))
}
