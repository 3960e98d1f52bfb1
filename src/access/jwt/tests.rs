//! Verifies tokens signed with real keys against a rule.

use super::issuer::{Issuer, encode, in_seconds, jwks, signed};
use super::*;
use claimlock_domain::permit::{Role, TenantPattern};
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{
    Ed25519KeyPair, KeyPair as _, RSA_PKCS1_SHA256, RSA_PSS_SHA256, RsaEncoding, RsaKeyPair,
    RsaPublicKeyComponents,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::json;

const ISSUER: &str = "https://issuer.test";

/// A rule and its keys.
struct Fixture {
    rule: JwtRule,
    keys: Keys,
    bounds: Permit,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn with_keys(set: &str) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("jwks.json");
        std::fs::write(&path, set).expect("written");
        let origin = KeySource::File(path);
        let everybody = TenantPattern::parse("*").expect("a pattern");
        let all = ["RS256", "PS256", "ES256", "EdDSA"];
        Self {
            keys: Keys::open(origin.clone()).expect("good keys"),
            rule: JwtRule {
                issuer: ISSUER.to_owned(),
                audience: "claimlock".to_owned(),
                subject: None,
                algorithms: all.map(|name| algorithm(name).expect(name)).to_vec(),
                origin,
                tenant_claim: Some(ClaimPath::Claim("tenant".to_owned())),
                roles_claim: None,
                tenant_map: None,
                roles_map: None,
            },
            bounds: Permit::new("rule".to_owned(), vec![everybody], vec![Role::Claim]),
            _dir: dir,
        }
    }

    fn accept(&self, token: &str) -> Result<Accepted, JwtError> {
        let token = Unverified::read(token.as_bytes())?;
        self.rule.accept(&token, &self.keys, &self.bounds)
    }
}

/// Valid claims, with overrides from `other`.
fn claims(other: Value) -> Value {
    let mut claims = json!({
        "iss": ISSUER,
        "aud": ["other", "claimlock"],
        "exp": in_seconds(600),
        "sub": "checkout",
        "tenant": "shop",
    });
    for (name, value) in other.as_object().expect("claims") {
        claims[name] = value.clone();
    }
    claims
}

#[tokio::test]
async fn invalid_tokens_are_rejected() {
    let (issuer, other) = (Issuer::new("a"), Issuer::new("a"));
    let fixture = Fixture::with_keys(&jwks(&[&issuer]));
    let with = |other: Value| issuer.token(&claims(other));
    let headed = |header: Value| issuer.signed(&header, &claims(json!({})));
    fixture.accept(&with(json!({}))).expect("nothing is wrong");

    // Algorithm confusion: anyone could forge a token if the public key were used as an HMAC
    // secret.
    let public = issuer.jwk()["x"].to_string();
    let forged = |header: Value| {
        signed(&header, &claims(json!({})), |message| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, public.as_bytes());
            hmac::sign(&key, message).as_ref().to_vec()
        })
    };
    let unsigned = |algorithm: &str| {
        signed(
            &json!({"alg": algorithm, "kid": "a"}),
            &claims(json!({})),
            |_| Vec::new(),
        )
    };
    let good = with(json!({}));
    let (message, signature) = good.rsplit_once('.').expect("three parts");
    let elsewhere = with(json!({"tenant": "bank"}));
    let swapped = format!(
        "{}.{signature}",
        elsewhere.rsplit_once('.').expect("three parts").0
    );

    use JwtError::{Audience, Claims, Expired, Malformed, Signature, Tenant, TooEarly};
    for (what, token, refusal) in [
        ("expired", with(json!({"exp": in_seconds(-62)})), Expired),
        ("no expiry", with(json!({"exp": null})), Claims),
        (
            "an expiry in words",
            with(json!({"exp": "tomorrow"})),
            Claims,
        ),
        (
            "not good yet",
            with(json!({"nbf": in_seconds(70)})),
            TooEarly,
        ),
        (
            "issued later",
            with(json!({"iat": in_seconds(70)})),
            TooEarly,
        ),
        (
            "another issuer",
            with(json!({"iss": "https://other.test"})),
            JwtError::Issuer,
        ),
        ("another audience", with(json!({"aud": "other"})), Audience),
        ("no audience", with(json!({"aud": null})), Claims),
        (
            "another's signature",
            other.token(&claims(json!({}))),
            Signature,
        ),
        ("the signature of another token", swapped, Signature),
        ("no signature", format!("{message}."), Signature),
        (
            "another kid",
            headed(json!({"alg": "ES256", "kid": "b"})),
            JwtError::Key,
        ),
        (
            "another algorithm",
            headed(json!({"alg": "RS256", "kid": "a"})),
            JwtError::Key,
        ),
        (
            "one that is not allowed",
            headed(json!({"alg": "ES384", "kid": "a"})),
            JwtError::Algorithm,
        ),
        ("alg none", unsigned("none"), Malformed),
        ("alg NONE", unsigned("NONE"), Malformed),
        ("no signature at all", unsigned("ES256"), Signature),
        (
            "the key as a secret",
            forged(json!({"alg": "HS256", "kid": "a"})),
            JwtError::Algorithm,
        ),
        (
            "the same in disguise",
            forged(json!({"alg": "ES256", "kid": "a"})),
            Signature,
        ),
        (
            "its own key",
            {
                other.signed(
                    &json!({"alg": "ES256", "kid": "a", "jwk": other.jwk()}),
                    &claims(json!({})),
                )
            },
            Signature,
        ),
        (
            "a critical extension",
            headed(json!({"alg": "ES256", "kid": "a", "crit": ["x"], "x": 1})),
            Malformed,
        ),
        (
            "a huge header",
            headed(json!({"alg": "ES256", "kid": "a", "x": "x".repeat(20_000)})),
            Malformed,
        ),
        (
            "a pattern for a tenant",
            with(json!({"tenant": "*"})),
            Tenant,
        ),
        ("no tenant", with(json!({"tenant": null})), Tenant),
    ] {
        let refused = fixture.accept(&token).map(|accepted| accepted.permit);
        assert_eq!(refused, Err(refusal), "{what}");
    }
    // Up to one minute of clock skew is allowed.
    for skewed in [
        json!({"exp": in_seconds(-50)}),
        json!({"nbf": in_seconds(50)}),
    ] {
        let refused = fixture.accept(&with(skewed.clone())).err();
        assert_eq!(refused, None, "{skewed}");
    }
}

#[tokio::test]
async fn every_key_type_is_accepted() {
    let rsa = rsa_key();
    let random = SystemRandom::new();
    let edwards = Ed25519KeyPair::generate_pkcs8(&random).expect("a new key");
    let edwards = Ed25519KeyPair::from_pkcs8(edwards.as_ref()).expect("a good key");
    let public = RsaPublicKeyComponents::<Vec<u8>>::from(rsa.public());
    let set = json!({"keys": [
        {"kty": "RSA", "kid": "rsa", "n": encode(&public.n), "e": encode(&public.e)},
        {"kty": "OKP", "crv": "Ed25519", "kid": "ed", "x": encode(edwards.public_key().as_ref())},
    ]});
    let fixture = Fixture::with_keys(&set.to_string());
    let by_rsa = |encoding: &'static dyn RsaEncoding, message: &[u8]| {
        let mut signature = vec![0; rsa.public().modulus_len()];
        let signed = rsa.sign(encoding, &random, message, &mut signature);
        signed.expect("it can sign");
        signature
    };
    let token = |algorithm: &str, kid: &str, sign: &dyn Fn(&[u8]) -> Vec<u8>| {
        signed(
            &json!({"alg": algorithm, "kid": kid}),
            &claims(json!({})),
            sign,
        )
    };
    let pkcs1 = |message: &[u8]| by_rsa(&RSA_PKCS1_SHA256, message);
    let pss = |message: &[u8]| by_rsa(&RSA_PSS_SHA256, message);
    let ed = |message: &[u8]| edwards.sign(message).as_ref().to_vec();
    for (token, is_valid) in [
        (token("RS256", "rsa", &pkcs1), true),
        (token("PS256", "rsa", &pss), true),
        (token("EdDSA", "ed", &ed), true),
        (token("PS256", "rsa", &pkcs1), false),
        (token("RS256", "ed", &ed), false),
    ] {
        assert_eq!(fixture.accept(&token).is_ok(), is_valid, "{token}");
    }
}

/// Uses openssl because ring cannot generate RSA keys.
fn rsa_key() -> RsaKeyPair {
    let made = std::process::Command::new("openssl")
        .args(["genpkey", "-algorithm", "RSA"])
        .output()
        .expect("openssl is installed");
    let key = PrivatePkcs8KeyDer::from_pem_slice(&made.stdout).expect("a key in PEM");
    RsaKeyPair::from_pkcs8(key.secret_pkcs8_der()).expect("a good key")
}

#[tokio::test]
async fn rule_matches_every_namespace() {
    let issuer = Issuer::new("a");
    let mut fixture = Fixture::with_keys(&jwks(&[&issuer]));
    let path = ["kubernetes.io", "namespace"].map(str::to_owned);
    fixture.rule.tenant_claim = Some(ClaimPath::Nested(path.to_vec()));
    for team in 1..=40 {
        let namespace = format!("team-{team}");
        let subject = format!("system:serviceaccount:{namespace}:checkout");
        let token = issuer.token(&json!({
            "aud": ["claimlock"],
            "exp": in_seconds(3600),
            "iat": in_seconds(0),
            "iss": ISSUER,
            "jti": "0b5e4c41-71b4-4bf4-8a39-40a8a7a3b7f2",
            "kubernetes.io": {
                "namespace": namespace,
                "node": {"name": "node-1", "uid": "b5b5f3a9-1f2c-4f0e-9d0f-0d2f3f1f8f1a"},
                "pod": {"name": "checkout-1", "uid": "c6f5f2b2-0a55-4a53-8d9c-0d6c6a7b2a10"},
                "serviceaccount": {"name": "checkout", "uid": "1c9a7c1e-6c6f-4a4e-8b0c-8d8f6f0a3a55"},
            },
            "nbf": in_seconds(0),
            "sub": subject,
        }));
        let permit = fixture.accept(&token).expect("a good token").permit;
        let mut tenant = String::new();
        permit.admit(Role::Claim, &mut tenant).expect("its own");
        assert_eq!(tenant, namespace);
        assert!(!permit.is_for("team-41"));
        assert_eq!(permit.name().to_string(), format!("rule/{subject}"));
    }
}

#[tokio::test]
async fn rule_limits_roles_and_subject() {
    let issuer = Issuer::new("a");
    let mut fixture = Fixture::with_keys(&jwks(&[&issuer]));
    fixture.rule.roles_claim = Some(ClaimPath::Claim("scope".to_owned()));
    let token = issuer.token(&claims(json!({"scope": "openid claim admin"})));
    let permit = fixture.accept(&token).expect("a good token").permit;
    permit.has(Role::Claim).expect("both say so");
    permit.has(Role::Admin).expect_err("the rule does not");
    permit.has(Role::Lock).expect_err("neither does");

    for (subject, is_for) in [
        ("checkout", true),
        ("check*", true),
        ("check", false),
        ("a*", false),
    ] {
        fixture.rule.subject = Some(Subject::parse(subject));
        let refused = fixture.accept(&token).err();
        assert_eq!(refused, (!is_for).then_some(JwtError::Subject), "{subject}");
    }
}

#[tokio::test]
async fn altered_token_is_rejected() {
    let issuer = Issuer::new("a");
    let fixture = Fixture::with_keys(&jwks(&[&issuer]));
    let good = issuer.token(&claims(json!({})));
    fixture.accept(&good).expect("it is good");
    for at in 0..good.len() {
        for other in ["A", ".", "=", "\0", "ä", ""] {
            if other != &good[at..=at] {
                let changed = format!("{}{other}{}", &good[..at], &good[at + 1..]);
                fixture.accept(&changed).expect_err(&changed);
            }
        }
    }
}
