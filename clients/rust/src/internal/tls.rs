//! TLS client configuration, and certificate verification that also accepts a self-signed
//! certificate listed as a trusted CA.
//!
//! `openssl req -x509` marks its certificates as CAs and adds no subjectAltName by default. OpenSSL
//! clients accept such a certificate as its own CA, but rustls does not.

use super::pem;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DEFAULT_VERSIONS, DigitallySignedStruct, Error,
    RootCertStore, SignatureScheme, SupportedProtocolVersion, WantsVerifier,
};
use std::net::IpAddr;
use std::sync::Arc;
use x509_cert::TbsCertificate;
use x509_cert::der::Decode as _;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::ext::pkix::{ExtendedKeyUsage, SubjectAltName};

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");
const SERVER_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");
/// The extended key usage of a client certificate.
pub const CLIENT_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2");

/// Whether requests to `url` leave this host unencrypted.
#[must_use]
pub fn is_exposed(url: &http::Uri) -> bool {
    let host = url.host().unwrap_or_default();
    let is_local = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback() || address.is_unspecified(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    };
    !is_local && url.scheme_str() == Some("http")
}

/// The cryptography of all TLS connections.
#[expect(deprecated, reason = "ring has no post-quantum key exchange")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Starts a client configuration. Panics if `versions` is empty.
pub fn builder(
    versions: &[&'static SupportedProtocolVersion],
) -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(versions);
    builder.expect("ring supports every TLS version")
}

/// Finishes a client configuration, with the client certificate if there is one.
pub fn with_identity(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    identity: Option<CertifiedKey>,
) -> ClientConfig {
    match identity {
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        None => builder.with_no_client_auth(),
    }
}

/// Pairs a client certificate with its key. Fails if they do not match.
pub fn identity(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, Error> {
    CertifiedKey::from_der(chain, key, &provider())
}

/// A peer's certificate that is self-signed and identical to a trusted one.
pub struct SelfSigned(TbsCertificate);

impl SelfSigned {
    /// Returns `None` for any other certificate, which needs ordinary chain verification.
    pub fn find(presented: &CertificateDer<'_>, trusted: &[CertificateDer<'_>]) -> Option<Self> {
        let der = trusted.iter().find(|der| der[..] == presented[..])?;
        let certificate = x509_cert::Certificate::from_der(der).ok()?;
        let fields = certificate.tbs_certificate();
        (fields.subject() == fields.issuer()).then(|| Self(fields.clone()))
    }

    /// Checks the validity period and the extended key usage.
    pub fn verify(&self, usage: ObjectIdentifier, time: UnixTime) -> Result<(), CertificateError> {
        let validity = self.0.validity();
        let not_before = UnixTime::since_unix_epoch(validity.not_before.to_unix_duration());
        let not_after = UnixTime::since_unix_epoch(validity.not_after.to_unix_duration());
        if time < not_before {
            return Err(CertificateError::NotValidYetContext { time, not_before });
        }
        if time > not_after {
            return Err(CertificateError::ExpiredContext { time, not_after });
        }
        match self.0.get_extension::<ExtendedKeyUsage>() {
            Ok(None) => Ok(()),
            Ok(Some((_, allowed))) if allowed.0.contains(&usage) => Ok(()),
            _ => Err(CertificateError::InvalidPurpose),
        }
    }

    /// The Common Name applies only without a subjectAltName (RFC 6125, section 6.4.4).
    fn matches_common_name(&self, name: &ServerName<'_>) -> bool {
        let name = name.to_str();
        let mut attributes = self.0.subject().iter();
        matches!(self.0.get_extension::<SubjectAltName>(), Ok(None))
            && attributes.any(|attribute| {
                let value = attribute.value.value();
                attribute.oid == COMMON_NAME && value.eq_ignore_ascii_case(name.as_bytes())
            })
    }
}

/// Verifies a server's chain, validity period and host name.
#[derive(Clone, Debug)]
pub struct ServerVerifier {
    trusted: Vec<CertificateDer<'static>>,
    webpki: Arc<WebPkiServerVerifier>,
    aliases: Vec<ServerName<'static>>,
}

impl ServerVerifier {
    /// Ignores certificates that cannot be parsed, and fails if none is left.
    pub fn new(trusted: Vec<CertificateDer<'static>>) -> Result<Arc<Self>, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let webpki = WebPkiServerVerifier::builder_with_provider(roots.into(), provider())
            .build()
            .map_err(|_| "no valid CA certificate found")?;
        Ok(Arc::new(Self {
            trusted,
            webpki,
            aliases: Vec::new(),
        }))
    }

    /// Trusts the certificates of a PEM file.
    pub fn from_pem(pem: &[u8]) -> Result<Arc<Self>, String> {
        Self::new(pem::certificates(pem)?)
    }

    /// Trusts the system trust store.
    pub fn system() -> Result<Arc<Self>, String> {
        Self::new(rustls_native_certs::load_native_certs().certs)
    }

    /// Also accepts a certificate for one of these names.
    pub fn with_aliases(mut self: Arc<Self>, aliases: Vec<ServerName<'static>>) -> Arc<Self> {
        Arc::make_mut(&mut self).aliases = aliases;
        self
    }

    /// A client configuration that uses this verifier.
    pub fn config(self: Arc<Self>, identity: Option<CertifiedKey>) -> ClientConfig {
        let builder = builder(DEFAULT_VERSIONS).dangerous();
        with_identity(builder.with_custom_certificate_verifier(self), identity)
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |name: &ServerName<'_>| {
            let Some(certificate) = SelfSigned::find(presented, &self.trusted) else {
                return (self.webpki).verify_server_cert(presented, intermediates, name, ocsp, now);
            };
            let parsed = ParsedCertificate::try_from(presented)?;
            certificate.verify(SERVER_AUTH, now)?;
            if !certificate.matches_common_name(name) {
                verify_server_name(&parsed, name)?;
            }
            Ok(ServerCertVerified::assertion())
        };
        verify(name).or_else(|error| self.aliases.iter().flat_map(verify).next().ok_or(error))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        (self.webpki).verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        (self.webpki).verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

/// Ends every explanation whose fix is in the CA file.
pub const CHECK_CA: &str = "check the trusted CA certificates";

/// Appends the cause and fix to a rustls error message that is only an identifier.
pub fn explain(message: impl ToString) -> String {
    let message = message.to_string();
    let has = |identifier| message.contains(identifier);
    let (cause, fix) = if has("UnknownIssuer") {
        ("no trusted CA signed it", CHECK_CA)
    } else if has("BadSignature") {
        ("its signature does not match the CA's key", CHECK_CA)
    } else if has("CaUsedAsEndEntity") {
        let cause = "it is a CA certificate, which is accepted only if self-signed and trusted";
        (cause, CHECK_CA)
    } else if has("UnsupportedCertVersion") {
        let fix = "reissue it with a subjectAltName";
        ("X.509 version 1 is not supported", fix)
    } else if has("not valid for any names") {
        let fix = "reissue it with a subjectAltName for this host";
        ("it has no subjectAltName", fix)
    } else if has("KeyMismatch") {
        let fix = "check that the two files belong together";
        ("the private key does not match the certificate", fix)
    } else if has("UnsupportedSignatureAlgorithm") {
        let fix = "use SHA-256 with RSA (2048 bits or more) or P-256";
        ("its algorithm is not supported", fix)
    } else {
        return message;
    };
    format!("{message}: {cause}; {fix}")
}
