//! The server's certificate: the user's own, or one from a private CA.

use std::fmt::Display;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{ServerName, UnixTime};
use sha2::{Digest as _, Sha256};
use x509_cert::TbsCertificate;
use x509_cert::der::Decode as _;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

use super::files::{Directory, Files, read};
use claimlock_common::settings::SettingsError;
use claimlock_common::tls;
use claimlock_common::tls::{ServerVerifier, TlsFiles, pem};

const DAY: Duration = Duration::from_secs(24 * 3600);
const CERTIFICATE_DAYS: u32 = 365;
const CA_DAYS: u32 = 3650;
/// In every certificate of the private CA, for checks on a host and for `kubectl port-forward`.
pub(super) const LOCAL_NAME: &str = "localhost";

/// The contents of PEM files.
pub(in crate::cli) struct Certificate {
    pub(in crate::cli) chain: Vec<u8>,
    pub(in crate::cli) key: Vec<u8>,
    /// `None` if the system's CAs verify it.
    pub(in crate::cli) ca: Option<Vec<u8>>,
    pub(in crate::cli) ca_key: Option<Vec<u8>>,
}

pub(in crate::cli) fn parse_host(text: &str) -> Result<String, &'static str> {
    let name = text.trim().trim_matches(['[', ']']).trim_end_matches('.');
    match (name.parse::<IpAddr>(), ServerName::try_from(name)) {
        (Ok(address), _) if !address.is_unspecified() => Ok(address.to_string()),
        (Err(_), Ok(_)) => Ok(name.to_ascii_lowercase()),
        _ => Err("expected the DNS name or IP address of one host, without a scheme or port"),
    }
}

fn invalid<E: Display>(what: &str) -> impl Fn(E) -> SettingsError {
    move |why| SettingsError::new(format!("{what}: {why}"))
}

/// Decodes the file, because not every client accepts a byte order mark.
pub(in crate::cli) fn read_text(path: impl AsRef<Path>) -> Result<Vec<u8>, SettingsError> {
    pem::decode(&read(&path)?).map_err(invalid(&path.as_ref().to_string_lossy()))
}

pub(super) fn read_ca(path: &Path) -> Result<Vec<u8>, SettingsError> {
    // OpenSSL rejects lines that end in a carriage return alone.
    let text = String::from_utf8_lossy(&read_text(path)?)
        .replace("\r\n", "\n")
        .replace('\r', "\n");
    if text.contains("PRIVATE KEY-----") {
        let problem = "contains a private key, which must not be copied to servers or clients";
        return Err(SettingsError::new(format!("{} {problem}", path.display())));
    }
    Ok(text.into())
}

#[expect(
    clippy::disallowed_methods,
    reason = "certificates follow the wall clock"
)]
fn now() -> SystemTime {
    SystemTime::now()
}

impl Certificate {
    pub(super) fn load(
        files: &TlsFiles,
        ca: Option<&Path>,
        hosts: &[String],
    ) -> Result<Self, SettingsError> {
        let own = Self {
            chain: read_text(&files.certificate)?,
            key: read_text(&files.key)?,
            ca: ca.map(read_ca).transpose()?,
            ca_key: None,
        };
        own.verify(hosts).map(|()| own)
    }

    pub(super) fn create(hosts: &[String]) -> Result<Self, SettingsError> {
        let create = || -> Result<Self, rcgen::Error> {
            let (ca_key, key) = (KeyPair::generate()?, KeyPair::generate()?);
            let names = [hosts, &[LOCAL_NAME.to_owned()]].concat();
            Ok(Self {
                chain: issue(names, &key, &ca_key)?,
                key: key.serialize_pem().into(),
                ca: Some(ca_parameters(&ca_key).self_signed(&ca_key)?.pem().into()),
                ca_key: Some(ca_key.serialize_pem().into()),
            })
        };
        create().map_err(invalid("cannot create a certificate"))
    }

    /// Issues the certificate again, with the same key, for its own names and `more_names`.
    pub(in crate::cli) fn renew(&mut self, more_names: &[String]) -> Result<(), SettingsError> {
        let ca = fields(self.ca.as_deref().unwrap_or_default()).map_err(invalid("ca.crt"))?;
        let old = fields(&self.chain).map_err(invalid("tls.crt"))?;
        if old.issuer() != ca.subject() {
            return Err(SettingsError::new(
                "tls.crt is from another CA than ca/ca.crt; renew it with its issuer",
            ));
        }
        if ca.validity().not_after.to_system_time() < now() + DAY * CERTIFICATE_DAYS {
            return Err(SettingsError::new(
                "the CA expires within a year; replace it as docs/operations/tls.md describes",
            ));
        }
        let listed = old
            .get_extension::<SubjectAltName>()
            .map_err(invalid("tls.crt"))?;
        let listed = listed.map(|(_, names)| names.0).unwrap_or_default();
        let names = Vec::from_iter(
            listed
                .iter()
                .filter_map(host_name)
                .chain(more_names.to_vec()),
        );
        let parse = |pem: &[u8]| KeyPair::from_pem(&String::from_utf8_lossy(pem));
        let ca_key =
            parse(self.ca_key.as_deref().unwrap_or_default()).map_err(invalid("ca.key"))?;
        let key = parse(&self.key).map_err(invalid("tls.key"))?;
        self.chain =
            issue(names.clone(), &key, &ca_key).map_err(invalid("cannot create a certificate"))?;
        (self.verify(&names))
            .map_err(|_| SettingsError::new("ca/ca.key does not belong to ca/ca.crt"))
    }

    /// Checks the certificate as the server and its clients will.
    fn verify(&self, hosts: &[String]) -> Result<(), SettingsError> {
        let chain = pem::certificates(&self.chain).map_err(invalid("--tls-cert-file"))?;
        let key = pem::private_key(&self.key).map_err(invalid("--tls-key-file"))?;
        tls::identity(chain.clone(), key)
            .map_err(invalid("--tls-key-file does not match the certificate"))?;
        let verifier =
            (self.ca.as_deref()).map_or_else(ServerVerifier::system, ServerVerifier::from_pem);
        let verifier = verifier.map_err(invalid("--ca-file"))?;
        for host in hosts {
            let name = ServerName::try_from(host.as_str()).map_err(invalid("--host"))?;
            let verified =
                verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now());
            verified.map_err(invalid(&format!(
                "clients would reject {host}; check --tls-cert-file and --ca-file"
            )))?;
        }
        Ok(())
    }

    /// Those of `names` by which clients cannot connect.
    pub(super) fn rejected_names<'a>(&self, names: &'a [String]) -> Vec<&'a str> {
        let is_rejected = |name: &&String| self.verify(std::slice::from_ref(name)).is_err();
        Vec::from_iter(names.iter().filter(is_rejected).map(String::as_str))
    }

    pub(super) fn is_private(&self) -> bool {
        self.ca_key.is_some()
    }

    pub(in crate::cli) fn expiry(&self) -> Result<String, SettingsError> {
        let fields = fields(&self.chain).map_err(invalid("the certificate"))?;
        Ok(fields.validity().not_after.to_string())
    }

    pub(super) fn add_to(&self, files: &mut Files, server: &mut Directory) {
        server.set_file("tls-cert-file", "tls.crt", self.chain.clone());
        server.set_file("tls-key-file", "tls.key", self.key.clone());
        if let Some(ca) = &self.ca {
            server.files.add("ca.crt", ca.clone());
        }
        if let Some((ca, key)) = self.ca.clone().zip(self.ca_key.clone()) {
            files.add("ca/ca.crt", ca);
            files.add("ca/ca.key", key);
        }
    }
}

fn fields(chain: &[u8]) -> Result<TbsCertificate, String> {
    let parsed = x509_cert::Certificate::from_der(&pem::certificates(chain)?[0]);
    Ok(parsed
        .map_err(|error| error.to_string())?
        .tbs_certificate()
        .clone())
}

fn host_name(name: &GeneralName) -> Option<String> {
    match name {
        GeneralName::DnsName(name) => Some(name.to_string()),
        GeneralName::IpAddress(address) => {
            let v4 = <[u8; 4]>::try_from(address.as_bytes()).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(address.as_bytes()).map(IpAddr::from);
            Some(v4.or(v6).ok()?.to_string())
        }
        _ => None,
    }
}

fn parameters(common_name: String, days: u32) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters
        .distinguished_name
        .push(DnType::CommonName, common_name);
    // A client's clock may be behind.
    parameters.not_before = (now() - DAY).into();
    parameters.not_after = (now() + DAY * days).into();
    // The default derives from the key, which a renewal keeps.
    parameters.serial_number = Some(rand::random::<[u8; 16]>().to_vec().into());
    parameters
}

/// Renewals derive the CA's name from its key again, so that derivation must never change.
fn ca_parameters(key: &KeyPair) -> CertificateParams {
    let digest = Sha256::digest(key.public_key_raw());
    let id = hex::encode(&digest[..4]);
    let mut parameters = parameters(format!("Claimlock CA {id}"), CA_DAYS);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    parameters
}

fn issue(mut names: Vec<String>, key: &KeyPair, ca_key: &KeyPair) -> Result<Vec<u8>, rcgen::Error> {
    names.sort();
    names.dedup();
    let mut parameters = parameters("Claimlock server".to_owned(), CERTIFICATE_DAYS);
    parameters.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
    parameters.is_ca = IsCa::ExplicitNoCa;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    // Python 3.13 rejects a certificate without it.
    parameters.use_authority_key_identifier_extension = true;
    let issuer = Issuer::new(ca_parameters(ca_key), ca_key);
    Ok(parameters.signed_by(key, &issuer)?.pem().into())
}
