//! Verifies PostgreSQL server certificates.
//!
//! rustls enforces the rules of the public web, which reject three things that `openssl` produces
//! by default and libpq accepts: X.509 v1, a CA certificate used by a server, and a host name that
//! is only in the common name. They are accepted here if `sslrootcert` is a file.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;
use x509_cert::der::{Any, Decode as _, Encode as _};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, NameConstraints, SubjectAltName};
use x509_cert::spki::AlgorithmIdentifierOwned;
use x509_cert::{Certificate, Version};

/// The trusted CA certificates.
#[derive(Debug)]
pub(super) struct Trust {
    roots: RootCertStore,
    /// The same certificates if they come from a file, and otherwise none.
    private: Vec<Certificate>,
}

impl Trust {
    pub(super) fn public(certificates: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        Self {
            roots,
            private: Vec::new(),
        }
    }

    pub(super) fn private(certificates: Vec<CertificateDer<'static>>) -> Result<Self, Error> {
        let mut trust = Self::public(Vec::new());
        for certificate in certificates {
            trust.private.extend(parse(&certificate));
            trust.roots.add(certificate)?;
        }
        Ok(trust)
    }

    /// Whether libpq's rules apply. They would bypass name constraints, which only rustls checks.
    fn is_lenient(&self, intermediates: &[CertificateDer<'_>]) -> bool {
        let is_unconstrained = |der| {
            parse(der).is_ok_and(|it| {
                matches!(
                    it.tbs_certificate().get_extension::<NameConstraints>(),
                    Ok(None)
                )
            })
        };
        !self.private.is_empty()
            && (self.roots.roots.iter()).all(|root| root.name_constraints.is_none())
            && intermediates.iter().all(is_unconstrained)
    }
}

/// Accepts any certificate if `trust` is `None`.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) trust: Option<Trust>,
    pub(super) checks_name: bool,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Verifies a certificate that is trusted itself, or whose issuer is.
    fn verify_without_chain(
        &self,
        server: &Certificate,
        trust: &Trust,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let content = server.tbs_certificate();
        let signed = content.to_der().or(Err(CertificateError::BadEncoding))?;
        let algorithms: Vec<_> = (self.algorithms.all.iter().copied())
            .filter(|known| is_algorithm(server.signature_algorithm(), &known.signature_alg_id()))
            .collect();
        let is_trusted = trust.private.iter().any(|root| {
            root == server
                || (root.tbs_certificate().subject() == content.issuer()
                    && is_signed_by(root, &algorithms, &signed, server.signature().raw_bytes()))
        });
        let is_for_servers = content
            .get_extension::<ExtendedKeyUsage>()
            .is_ok_and(|usages| {
                usages.is_none_or(|(_, usages)| usages.0.contains(&ID_KP_SERVER_AUTH))
            });
        let not_before =
            UnixTime::since_unix_epoch(content.validity().not_before.to_unix_duration());
        let not_after = UnixTime::since_unix_epoch(content.validity().not_after.to_unix_duration());
        let time = now;
        if !is_trusted {
            Err(CertificateError::UnknownIssuer)
        } else if !is_for_servers {
            Err(CertificateError::InvalidPurpose)
        } else if time < not_before {
            Err(CertificateError::NotValidYetContext { time, not_before })
        } else if time > not_after {
            Err(CertificateError::ExpiredContext { time, not_after })
        } else {
            Ok(())
        }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else {
            return Ok(ServerCertVerified::assertion());
        };
        let strict = ParsedCertificate::try_from(end_entity);
        let lenient = (parse(end_entity).ok()).filter(|_| trust.is_lenient(intermediates));
        match (&strict, &lenient) {
            (Err(_), Some(server)) if is_v1(server) => {
                self.verify_without_chain(server, trust, now)?;
            }
            (Ok(_), Some(server)) if is_ca(server) => {
                self.verify_without_chain(server, trust, now)?;
            }
            (Ok(server), _) => verify_server_cert_signed_by_trust_anchor(
                server,
                &trust.roots,
                intermediates,
                now,
                self.algorithms.all,
            )?,
            (Err(error), _) => return Err(error.clone()),
        }
        let is_accepted = !self.checks_name
            || strict.is_ok_and(|server| verify_server_name(&server, server_name).is_ok())
            || lenient.is_some_and(|server| has_name_as_text(&server, server_name));
        if !is_accepted {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_ok() {
            return verify_tls12_signature(message, certificate, signature, &self.algorithms);
        }
        let server = parse(certificate)?;
        let is_valid = self.algorithms.mapping.iter().any(|(scheme, algorithms)| {
            *scheme == signature.scheme
                && is_signed_by(&server, algorithms, message, signature.signature())
        });
        if !is_valid {
            return Err(CertificateError::BadSignature.into());
        }
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_ok() {
            return verify_tls13_signature(message, certificate, signature, &self.algorithms);
        }
        let key = public_key(certificate)?;
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The public key of a certificate of any version.
pub(super) fn public_key(
    certificate: &CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    let certificate = parse(certificate)?;
    let key = certificate.tbs_certificate().subject_public_key_info();
    Ok(key.to_der().or(Err(CertificateError::BadEncoding))?.into())
}

fn parse(certificate: &CertificateDer<'_>) -> Result<Certificate, CertificateError> {
    Certificate::from_der(certificate).or(Err(CertificateError::BadEncoding))
}

fn is_v1(certificate: &Certificate) -> bool {
    let content = certificate.tbs_certificate();
    content.version() == Version::V1 && content.extensions().is_none()
}

fn is_ca(certificate: &Certificate) -> bool {
    let constraints = certificate
        .tbs_certificate()
        .get_extension::<BasicConstraints>();
    matches!(constraints, Ok(Some((_, constraints))) if constraints.ca)
}

fn is_algorithm(algorithm: &AlgorithmIdentifierOwned, encoded: &[u8]) -> bool {
    Any::encode_from(algorithm).is_ok_and(|algorithm| algorithm.value() == encoded)
}

fn is_signed_by(
    signer: &Certificate,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = signer.tbs_certificate().subject_public_key_info();
    algorithms.iter().any(|algorithm| {
        is_algorithm(&key.algorithm, &algorithm.public_key_alg_id())
            && (algorithm.verify_signature(key.subject_public_key.raw_bytes(), message, signature))
                .is_ok()
    })
}

/// Compares the host with the DNS names as text. Without an alternative name of the host's own
/// type (DNS or IP), the common name counts too.
fn has_name_as_text(certificate: &Certificate, host: &ServerName<'_>) -> bool {
    let content = certificate.tbs_certificate();
    let Ok(alternatives) = content.get_extension::<SubjectAltName>() else {
        return false;
    };
    let alternatives = alternatives.map(|(_, names)| names.0).unwrap_or_default();
    let is_ip = matches!(host, ServerName::IpAddress(_));
    let has_own_type = alternatives.iter().any(|name| match name {
        GeneralName::DnsName(_) => !is_ip,
        GeneralName::IpAddress(_) => is_ip,
        _ => false,
    });
    let common_name = content
        .subject()
        .iter()
        .find(|attribute| attribute.oid == COMMON_NAME && !has_own_type)
        .map(|attribute| attribute.value.value());
    let dns_names = alternatives.iter().filter_map(|name| match name {
        GeneralName::DnsName(name) => Some(name.as_bytes()),
        _ => None,
    });
    let host = host.to_str();
    let parent = host.split_once('.').filter(|_| !is_ip);
    (dns_names.chain(common_name)).any(|name| match name.strip_prefix(b"*.") {
        Some(domain) => parent.is_some_and(|(_, of)| domain.eq_ignore_ascii_case(of.as_bytes())),
        None => name.eq_ignore_ascii_case(host.as_bytes()),
    })
}
