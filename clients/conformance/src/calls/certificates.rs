//! Certificates for mutual TLS, with a client certificate that expires and is renewed on disk.

use super::cases::CertificateAction;
use crate::failed::{Context as _, Result};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// The client certificate's subject alternative name.
pub const CLIENT_NAME: &str = "worker.example.com";

/// A CA that writes `ca.crt`, `server.crt`, `server.key`, `client.crt` and `client.key`.
#[derive(Debug)]
pub struct Certificates {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    /// Of the last short-lived certificate.
    expiry: Instant,
}

impl Certificates {
    /// Writes all files, with an expired client certificate.
    pub fn new(directory: &Path) -> Result<Self> {
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().context("cannot generate a key")?;
        let certificate = ca.self_signed(&key).context("cannot create a CA")?;
        let mut certificates = Self {
            directory: directory.to_owned(),
            issuer: Issuer::new(ca, key),
            expiry: Instant::now(),
        };
        certificates.write("ca.crt", &certificate.pem())?;
        let (certificate, key) = certificates.issue("127.0.0.1", None)?;
        certificates.write("server.crt", &certificate)?;
        certificates.write("server.key", &key)?;
        certificates.write_short_lived(Duration::ZERO)?;
        Ok(certificates)
    }

    #[expect(clippy::disallowed_methods, reason = "certificates use the wall clock")]
    fn write_short_lived(&mut self, lifetime: Duration) -> Result<()> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        self.expiry = Instant::now() + lifetime;
        // A certificate is valid through the whole second of its `notAfter`.
        let not_after = now.context("invalid clock")? + lifetime - Duration::from_secs(1);
        let (certificate, key) = self.issue(CLIENT_NAME, Some(not_after))?;
        self.write("client.crt", &certificate)?;
        self.write("client.key", &key)
    }

    /// Runs a `certificate` step.
    pub async fn apply(&mut self, action: CertificateAction) -> Result<()> {
        match action {
            CertificateAction::ShortLived(ms) => {
                self.write_short_lived(Duration::from_millis(ms))?;
            }
            CertificateAction::AwaitExpiry => tokio::time::sleep_until(self.expiry).await,
            CertificateAction::Renew | CertificateAction::RenewWithoutKey => {
                let (certificate, key) = self.issue(CLIENT_NAME, None)?;
                self.write("client.crt", &certificate)?;
                if action == CertificateAction::Renew {
                    self.write("client.key", &key)?;
                }
            }
        }
        Ok(())
    }

    /// Returns a certificate and its key. `not_after` counts from the Unix epoch.
    fn issue(&self, name: &str, not_after: Option<Duration>) -> Result<(String, String)> {
        let mut params = CertificateParams::new([name.to_owned()]).context(name)?;
        // OpenSSL treats a certificate with its issuer's name as self-signed.
        params.distinguished_name.push(DnType::CommonName, name);
        if let Some(not_after) = not_after {
            params.not_after = date_time_ymd(1970, 1, 1) + not_after;
        }
        let key = KeyPair::generate().context("cannot generate a key")?;
        let certificate = params.signed_by(&key, &self.issuer).context(name)?;
        Ok((certificate.pem(), key.serialize_pem()))
    }

    fn write(&self, name: &str, pem: &str) -> Result<()> {
        fs::write(self.directory.join(name), pem).context(format_args!("cannot write {name}"))
    }
}
