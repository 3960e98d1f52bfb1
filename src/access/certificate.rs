//! Matches client certificates by subject alternative name (SAN; RFC 5280, section 4.2.1.6). The
//! common name is ignored.

use claimlock_domain::permit::Permit;
use std::time::SystemTime;
use x509_cert::Certificate;
use x509_cert::der::Decode as _;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

/// The placeholder that captures the tenant.
const TENANT: &str = "{tenant}";
const WILDCARD: &str = "*";

/// A subject alternative name.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Name {
    kind: Kind,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Dns,
    Uri,
    Email,
}

impl Name {
    fn new(kind: Kind, text: &str) -> Self {
        let text = match kind {
            // DNS names are case-insensitive.
            Kind::Dns => text.to_ascii_lowercase(),
            Kind::Uri | Kind::Email => text.to_owned(),
        };
        Self { kind, text }
    }

    fn parts(&self) -> impl Iterator<Item = &str> {
        self.text.split(match self.kind {
            Kind::Dns => '.',
            Kind::Uri => '/',
            Kind::Email => '@',
        })
    }
}

/// The certificate's SANs; empty if it cannot be parsed.
fn names(certificate: &[u8]) -> Vec<Name> {
    let read = Certificate::from_der(certificate).ok();
    let names = read.and_then(|read| {
        read.tbs_certificate()
            .get_extension::<SubjectAltName>()
            .ok()?
    });
    let names = names.map(|(_critical, names)| names.0).unwrap_or_default();
    let names = names.iter().filter_map(|name| match name {
        GeneralName::DnsName(name) => Some(Name::new(Kind::Dns, name.as_str())),
        GeneralName::UniformResourceIdentifier(name) => Some(Name::new(Kind::Uri, name.as_str())),
        GeneralName::Rfc822Name(name) => Some(Name::new(Kind::Email, name.as_str())),
        _ => None,
    });
    names.collect()
}

/// The certificate's expiry time, which a connection can outlive.
pub(super) fn until(certificate: &[u8]) -> Option<SystemTime> {
    let read = Certificate::from_der(certificate).ok()?;
    Some(read.tbs_certificate().validity().not_after.to_system_time())
}

/// A SAN pattern. Each DNS label or URI segment may contain one `*` or `{tenant}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamePattern(Name);

impl NamePattern {
    /// Returns `None` if the pattern is empty, repeats `{tenant}` or has two placeholders in a
    /// segment.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let kind = match text {
            _ if text.contains(':') => Kind::Uri,
            _ if text.contains('@') => Kind::Email,
            _ => Kind::Dns,
        };
        let pattern = Self(Name::new(kind, text));
        let placeholders =
            |part: &str| part.matches(TENANT).count() + part.matches(WILDCARD).count();
        let is_unambiguous = !text.is_empty()
            && text.matches(TENANT).count() <= 1
            && pattern.0.parts().all(|part| placeholders(part) <= 1);
        is_unambiguous.then_some(pattern)
    }

    fn names_tenant(&self) -> bool {
        self.0.text.contains(TENANT)
    }

    /// Returns the captured tenant (empty if the pattern has no `{tenant}`), or `None` on a
    /// mismatch.
    fn find<'a>(&self, name: &'a Name) -> Option<&'a str> {
        if name.kind != self.0.kind || name.parts().count() != self.0.parts().count() {
            return None;
        }
        let mut tenant = "";
        for (pattern, part) in self.0.parts().zip(name.parts()) {
            if let Some(placeholder) = capture(pattern, TENANT, part) {
                tenant = placeholder;
            } else if pattern != part && capture(pattern, WILDCARD, part).is_none() {
                return None;
            }
        }
        Some(tenant)
    }

    /// The permissions of a matching certificate, limited to `bounds`.
    pub(super) fn accept(&self, certificate: &[u8], bounds: &Permit) -> Option<Permit> {
        let names = names(certificate);
        let found = names
            .iter()
            .filter_map(|name| Some((name, self.find(name)?)));
        let (found, tenants): (Vec<_>, Vec<_>) = found.unzip();
        let subject = &found.first()?.text;
        bounds.narrowed(subject, self.names_tenant().then_some(tenants), None)
    }
}

/// The non-empty text in `part` that matches the placeholder.
fn capture<'a>(pattern: &str, placeholder: &str, part: &'a str) -> Option<&'a str> {
    let (before, after) = pattern.split_once(placeholder)?;
    let captured = part.strip_prefix(before)?.strip_suffix(after)?;
    (!captured.is_empty()).then_some(captured)
}

#[cfg(test)]
mod tests {
    use super::*;
    use claimlock_domain::permit::{Role, TenantPattern};
    use rcgen::{CertificateParams, KeyPair, SanType};

    fn certificate(names: Vec<SanType>) -> Vec<u8> {
        let mut params = CertificateParams::new([]).expect("no names");
        params.subject_alt_names = names;
        let key = KeyPair::generate().expect("a key");
        let certificate = params.self_signed(&key).expect("a certificate");
        certificate.der().to_vec()
    }

    fn uri(name: &str) -> SanType {
        SanType::URI(name.try_into().expect("ASCII"))
    }

    fn dns(name: &str) -> SanType {
        SanType::DnsName(name.try_into().expect("ASCII"))
    }

    fn email(name: &str) -> SanType {
        SanType::Rfc822Name(name.try_into().expect("ASCII"))
    }

    /// The tenant used for a request that omits it, or why there is none.
    fn tenant(pattern: &str, tenants: &str, names: Vec<SanType>) -> Result<String, &'static str> {
        let pattern = NamePattern::parse(pattern).expect(pattern);
        let tenants = vec![TenantPattern::parse(tenants).expect("a pattern")];
        let bounds = Permit::new("rule".to_owned(), tenants, vec![Role::Claim]);
        let permit = pattern
            .accept(&certificate(names), &bounds)
            .ok_or("refused")?;
        let mut tenant = String::new();
        let admitted = permit.admit(Role::Claim, &mut tenant);
        admitted.map(|()| tenant).map_err(|_| "several")
    }

    #[test]
    fn names_match_namespace_patterns() {
        let spiffe = "spiffe://cluster.local/ns/{tenant}/sa/*";
        for (pattern, tenants, name, expected) in [
            (
                spiffe,
                "*",
                uri("spiffe://cluster.local/ns/shop/sa/till"),
                Ok("shop"),
            ),
            (
                spiffe,
                "team-*",
                uri("spiffe://cluster.local/ns/team-7/sa/till"),
                Ok("team-7"),
            ),
            (
                spiffe,
                "team-*",
                uri("spiffe://cluster.local/ns/shop/sa/till"),
                Err("refused"),
            ),
            (
                spiffe,
                "*",
                uri("spiffe://other.local/ns/shop/sa/till"),
                Err("refused"),
            ),
            (
                spiffe,
                "*",
                uri("spiffe://cluster.local/ns/shop/sa/till/x"),
                Err("refused"),
            ),
            (
                spiffe,
                "*",
                uri("spiffe://cluster.local/ns/shop/sa/"),
                Err("refused"),
            ),
            (
                spiffe,
                "*",
                uri("spiffe://cluster.local/ns//sa/till"),
                Err("refused"),
            ),
            (
                spiffe,
                "*",
                uri("spiffe://cluster.local/ns/*/sa/till"),
                Err("refused"),
            ),
            (spiffe, "*", dns("cluster.local"), Err("refused")),
            (
                "till-*.shop.test",
                "shop",
                dns("till-7.Shop.test"),
                Ok("shop"),
            ),
            (
                "till-*.shop.test",
                "shop",
                dns("till-.shop.test"),
                Err("refused"),
            ),
            (
                "till-*.shop.test",
                "shop",
                dns("till-a.b.shop.test"),
                Err("refused"),
            ),
            (
                "{tenant}.clients.test",
                "*",
                dns("shop.clients.test"),
                Ok("shop"),
            ),
            (
                "{tenant}.clients.test",
                "*",
                dns("*.clients.test"),
                Err("refused"),
            ),
            (
                "{tenant}.clients.test",
                "*",
                uri("shop.clients.test"),
                Err("refused"),
            ),
            ("worker.test", "*", dns("worker.test"), Err("several")),
            ("*@shop.test", "shop", email("ann@shop.test"), Ok("shop")),
            (
                "*@shop.test",
                "shop",
                email("ann@bank.test"),
                Err("refused"),
            ),
        ] {
            let expected = expected.map(str::to_owned);
            assert_eq!(
                tenant(pattern, tenants, vec![name.clone()]),
                expected,
                "{pattern} {name:?}"
            );
        }
        let both = vec![
            dns("other.test"),
            dns("a.clients.test"),
            dns("b.clients.test"),
        ];
        assert_eq!(tenant("{tenant}.clients.test", "*", both), Err("several"));
        assert_eq!(tenant("*.test", "*", vec![]), Err("refused"));
    }

    #[test]
    fn ambiguous_pattern_is_rejected() {
        for text in ["", "a*b*.test", "*{tenant}.test", "{tenant}.{tenant}.test"] {
            assert_eq!(NamePattern::parse(text), None, "{text}");
        }
    }

    #[test]
    fn invalid_certificate_has_no_names() {
        let good = certificate(vec![dns("worker.test")]);
        assert_eq!(names(&good).len(), 1);
        for end in 0..good.len() {
            assert_eq!(names(&good[..end]), [], "{end}");
        }
    }
}
