//! Settings of the subcommands that call a server.

use std::fmt;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use claimlock_client::internal::tls::is_exposed;
use claimlock_client::{BadSettings, Client, Settings, TlsFiles};
use clap::Args;
use http::Uri;

use super::file::{CONFIG, ConfigFile};
use super::flags::{Flags, Topics};
use super::setting::{Setting, Topic};
use super::sources::Sources;
use super::{Origin, SettingsError, values};

pub const TOPIC: Topic = Topic {
    heading: "Client",
    settings: &[
        ENDPOINT,
        TENANT,
        CREDENTIAL,
        CREDENTIAL_FILE,
        CA_FILE,
        CERT_FILE,
        KEY_FILE,
        INSECURE,
        CALL_TIMEOUT,
    ],
};

const ENDPOINT: Setting = Setting::new(
    "endpoint",
    "URL",
    "Server URL: http://HOST:PORT, or https:// for TLS. Separate several replicas with commas",
)
.default("http://127.0.0.1:7420");

const TENANT: Setting = Setting::new("tenant", "NAME", "Tenant that owns the keys and locks")
    .if_unset("the credential's tenant, or `default`");

const CREDENTIAL: Setting = Setting::new("credential", "TOKEN", "Bearer token").hidden();

const CREDENTIAL_FILE: Setting = Setting::new(
    "credential-file",
    "PATH",
    "File that contains a bearer token, instead of CLAIMLOCK_CREDENTIAL. Reloaded on change",
);

const CA_FILE: Setting = Setting::new(
    "ca-file",
    "PATH",
    "PEM CA certificates that verify the server",
)
.if_unset("system trust store");

const CERT_FILE: Setting = Setting::new(
    "client-cert-file",
    "PATH",
    "PEM client certificate for mutual TLS",
);

const KEY_FILE: Setting = Setting::new(
    "client-key-file",
    "PATH",
    "PEM private key of the client certificate",
);

const INSECURE: Setting = Setting::switch(
    "insecure",
    "Allow a token or TLS files with a non-loopback http:// endpoint, for example in a mesh that \
     encrypts the traffic",
);

const CALL_TIMEOUT: Setting = Setting::new(
    "call-timeout",
    "DURATION",
    "Timeout of a request and its retries, in addition to any --wait",
)
.default("10s")
.range("10ms", "10m");

/// PEM-encoded certificates or a private key.
pub type Pem = Vec<u8>;

/// The address, credentials and timeout for calling a server.
#[derive(Clone)]
pub struct ClientSettings {
    /// `http://` or `https://`, host and port.
    pub endpoint: String,
    /// The tenant; empty for the credential's tenant.
    pub tenant: String,
    /// A bearer token.
    pub credential: Option<String>,
    /// A file that contains the bearer token.
    pub credential_file: Option<PathBuf>,
    /// Trusted CA certificates.
    pub ca_pem: Option<Pem>,
    /// The client certificate and its private key.
    pub identity_pem: Option<(Pem, Pem)>,
    /// The file behind `ca_pem`, if it can be read again.
    pub ca_file: Option<PathBuf>,
    /// The files behind `identity_pem`, if they can be read again.
    pub identity_files: Option<(PathBuf, PathBuf)>,
    /// Whether a token or TLS files may be combined with plaintext to another host.
    pub insecure: bool,
    /// The timeout of a request and its retries, in addition to any wait.
    pub call_timeout: Duration,
    /// The caller's trace context, from `TRACEPARENT`.
    pub traceparent: Option<String>,
}

impl ClientSettings {
    /// Builds a client, which connects lazily.
    pub fn client(self) -> Result<Client, SettingsError> {
        let ClientSettings {
            endpoint,
            tenant,
            credential,
            credential_file,
            ca_pem,
            identity_pem,
            ca_file,
            identity_files,
            insecure,
            call_timeout,
            traceparent,
        } = self;
        let files = TlsFiles {
            ca: ca_file,
            identity: identity_files,
        };
        let settings = Settings {
            endpoint,
            tenant,
            // The variable was read, and a flag or a cross-tenant command can override it.
            allow_empty_tenant: true,
            credential,
            credential_file,
            ca_pem,
            identity_pem,
            insecure: Some(insecure),
            call_timeout,
            traceparent,
            pipeline: false,
        };
        Client::with_tls_files(settings, files).map_err(|error| match error {
            BadSettings::Plaintext { what, host } => plaintext_error(what, &host),
            error => SettingsError::new(error.to_string()),
        })
    }
}

/// Fails for an `http://` URL of another host. `what` shows that the caller needs TLS.
pub fn refuse_plaintext(url: &Uri, what: &str) -> Result<(), SettingsError> {
    match is_exposed(url) {
        true => Err(plaintext_error(what, url.host().unwrap_or_default())),
        false => Ok(()),
    }
}

fn plaintext_error(what: &str, host: &str) -> SettingsError {
    SettingsError::new(format!(
        "{what} is set, but http://{host} is not encrypted and not a loopback address; use \
         https://, or set --insecure (CLAIMLOCK_INSECURE=true) if the network protects the traffic"
    ))
}

impl fmt::Debug for ClientSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientSettings")
            .field("endpoint", &self.endpoint)
            .field("tenant", &self.tenant)
            .field("call_timeout", &self.call_timeout)
            .finish_non_exhaustive()
    }
}

/// The flags and variables of the subcommands that call a server.
#[derive(Args)]
pub struct ClientArgs {
    #[command(flatten)]
    flags: Flags<Self>,
    #[arg(skip)]
    loaded: OnceLock<ClientSettings>,
}

impl Topics for ClientArgs {
    const TOPICS: &[&[Topic]] = &[&[TOPIC]];
}

impl ClientArgs {
    /// `--tenant`, unless it comes from the environment or the configuration file.
    pub fn explicit_tenant(&self) -> Option<&str> {
        let tenant = self.flags.0.get(TENANT.name)?;
        (tenant.origin == Origin::Flag && !tenant.text.is_empty()).then_some(&tenant.text)
    }

    /// The flags on the command line that select the server and the caller, except for a token.
    pub fn connection_flags(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let settings = [
            CONFIG,
            ENDPOINT,
            CREDENTIAL_FILE,
            CA_FILE,
            CERT_FILE,
            KEY_FILE,
            INSECURE,
        ];
        settings.into_iter().filter_map(|setting| {
            let value = self.flags.0.get(setting.name)?;
            (value.origin == Origin::Flag).then_some((setting.name, value.text.as_str()))
        })
    }

    /// Loads the settings from all sources. Later calls return the same, because a file may be a pipe.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or a setting is invalid.
    pub fn load(&self) -> Result<ClientSettings, SettingsError> {
        if let Some(settings) = self.loaded.get() {
            return Ok(settings.clone());
        }
        let file = ConfigFile::read(&self.flags.0, None)?;
        let settings = read(Sources::new(&self.flags.0, &file.client))?;
        Ok(self.loaded.get_or_init(|| settings).clone())
    }
}

pub fn read(mut sources: Sources) -> Result<ClientSettings, SettingsError> {
    let secret = sources.secret(&CREDENTIAL, &CREDENTIAL_FILE)?;
    let endpoint = sources.get(&ENDPOINT, values::string)?;
    // A plaintext connection does not use the TLS files, so they may be placeholders.
    let [certificate_pem, key_pem]: [fn(&str) -> _; 2] = match endpoint.starts_with("https:") {
        true => [values::certificate_pem, values::key_pem],
        false => [values::file_contents; 2],
    };
    let certificate = sources.optional(&CERT_FILE, certificate_pem)?;
    let key = sources.optional(&KEY_FILE, key_pem)?;
    sources.require(&CERT_FILE, &KEY_FILE)?;
    sources.require(&KEY_FILE, &CERT_FILE)?;
    // A pipe, as from process substitution, can be read only once.
    let mut regular_file = |setting| -> Result<_, SettingsError> {
        let path = sources.optional(setting, values::path)?;
        Ok(path.filter(|path| path.is_file()))
    };
    // Keep the path rather than the token, which may be rotated while a command runs.
    let credential_file = regular_file(&CREDENTIAL_FILE)?;
    let credential = secret.filter(|_| credential_file.is_none());
    Ok(ClientSettings {
        ca_file: regular_file(&CA_FILE)?,
        identity_files: regular_file(&CERT_FILE)?.zip(regular_file(&KEY_FILE)?),
        endpoint,
        tenant: sources
            .optional(&TENANT, values::string)?
            .unwrap_or_default(),
        credential: credential.map(|secret| secret.text),
        credential_file,
        ca_pem: sources.optional(&CA_FILE, certificate_pem)?,
        identity_pem: certificate.zip(key),
        insecure: sources.switch(&INSECURE)?,
        call_timeout: sources.duration(&CALL_TIMEOUT)?,
        // Set in traced builds and jobs. An invalid header value is dropped, not an error.
        traceparent: std::env::var_os("TRACEPARENT")
            .and_then(|text| text.into_string().ok())
            .filter(|text| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plaintext_to_another_host_is_refused() {
        for (url, is_allowed) in [
            ("http://127.0.0.2:7420", true),
            ("http://LocalHost", true),
            ("http://[::1]:7420", true),
            ("http://[::ffff:127.0.0.1]", true),
            ("http://0.0.0.0:7420", true),
            ("https://a.example", true),
            ("HTTP://a.example", false),
            ("http://192.0.2.1:7420", false),
            ("http://[2001:db8::1]", false),
            ("http://localhost.example", false),
            ("http://127.0.0.1.example", false),
            ("http://localhost@a.example", false),
        ] {
            let result = refuse_plaintext(&url.parse().unwrap(), "a token");
            assert_eq!(result.is_ok(), is_allowed, "{url}");
        }
    }
}
