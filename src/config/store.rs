//! Who the service is to Redis, and whom it takes for Redis, beside what the URL says.

use std::fmt;
use std::path::PathBuf;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::sources::{Field, Sources, wrong};
use super::{Given, InForce, Origin, RedisUrl, SettingsError};

const USER: &str = "redis-user";
const PASSWORD: [&str; 2] = ["redis-password", "redis-password-file"];
const CA: &str = "redis-ca-file";
const CERTIFICATE: &str = "redis-cert-file";
const KEY: &str = "redis-key-file";

/// How Redis is reached, beside its URL.
///
/// The files are read again for every connection, so only their names are kept.
#[derive(Clone, Default)]
pub struct RedisAccess {
    /// The ACL user, which counts before one in the URL.
    pub user: Option<String>,
    /// The user's password, which counts before one in the URL.
    pub password: Option<String>,
    /// The file that holds the password.
    pub password_file: Option<PathBuf>,
    /// The authorities that vouch for Redis; none means the system's.
    pub ca_file: Option<PathBuf>,
    /// The service's own certificate, and its key.
    pub identity_files: Option<(PathBuf, PathBuf)>,
}

impl fmt::Debug for RedisAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisAccess")
            .field("user", &self.user)
            .field("ca_file", &self.ca_file)
            .field("identity_files", &self.identity_files)
            .finish_non_exhaustive()
    }
}

impl Sources<'_, Given> {
    pub(super) fn redis_access(&mut self) -> Result<RedisAccess, SettingsError> {
        let user = self.plain(USER, |g| &g.redis_user, |_| Ok(()))?;
        let password = self.secret(
            PASSWORD,
            [|g| &g.redis_password, |g| &g.redis_password_file],
        )?;
        self.note_hidden(PASSWORD, password.as_ref());
        let (password, password_file) = match password {
            Some(secret) => match secret.path {
                Some(path) => (None, Some(path.into())),
                None => (Some(secret.text), None),
            },
            None => (None, None),
        };
        let ca_file = self.plain(CA, |g| &g.redis_ca_file, holds_certificates)?;
        let certificate = self.plain(CERTIFICATE, |g| &g.redis_cert_file, holds_certificates)?;
        let key = self.plain(KEY, |g| &g.redis_key_file, holds_a_key)?;
        let identity_files = match (certificate, key) {
            (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
            (None, None) => None,
            _ => {
                return Err(SettingsError::new(format!(
                    "{CERTIFICATE} and {KEY}: one is given without the other"
                )));
            }
        };
        Ok(RedisAccess {
            user,
            password,
            password_file,
            ca_file: ca_file.map(PathBuf::from),
            identity_files,
        })
    }

    /// Whoever names an authority takes it for granted that it is asked.
    pub(super) fn is_tls_wherever_it_is_meant(
        &self,
        url: Option<&RedisUrl>,
    ) -> Result<(), SettingsError> {
        if url.is_some_and(RedisUrl::is_tls) {
            return Ok(());
        }
        let of_tls = |setting: &&InForce| {
            [CA, CERTIFICATE].contains(&&*setting.name) && setting.origin != Origin::Default
        };
        match self.in_force.iter().find(of_tls) {
            Some(setting) => Err(wrong(
                &setting.name,
                &setting.origin.describe(&setting.name),
                "is for TLS, and there is no redis-url that starts with rediss://",
            )),
            None => Ok(()),
        }
    }

    /// A setting that has no default.
    fn plain(
        &mut self,
        name: &'static str,
        field: Field<Given>,
        check: impl Fn(&str) -> Result<(), String>,
    ) -> Result<Option<String>, SettingsError> {
        let Some((text, origin)) = self.find(name, field)? else {
            self.note(name, Err("not set".to_owned()), Origin::Default);
            return Ok(None);
        };
        check(&text).map_err(|problem| wrong(name, &origin.describe(name), &problem))?;
        self.note(name, Ok(text.clone()), origin);
        Ok(Some(text))
    }
}

fn holds_certificates(path: &str) -> Result<(), String> {
    let pem = read(path)?;
    let mut certificates = CertificateDer::pem_slice_iter(&pem).peekable();
    if certificates.peek().is_none() || certificates.any(|one| one.is_err()) {
        return Err(format!("{path} holds no certificate in PEM"));
    }
    Ok(())
}

fn holds_a_key(path: &str) -> Result<(), String> {
    match PrivateKeyDer::from_pem_slice(&read(path)?) {
        Ok(_) => Ok(()),
        Err(_) => Err(format!("{path} holds no private key in PEM")),
    }
}

fn read(path: &str) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("cannot read {path}: {error}"))
}
