//! TLS settings of the gRPC port.

use claimlock_common::settings::setting::{Setting, Topic};
use claimlock_common::settings::sources::Sources;
use claimlock_common::settings::{Origin, SettingsError, values};
use claimlock_common::tls::{ClientCertificates, TlsFiles};

pub(super) const TOPIC: Topic = Topic {
    heading: "TLS",
    settings: &[CERT_FILE, KEY_FILE, CLIENT_CA_FILE, CLIENT_AUTH, INSECURE],
};

const CERT_FILE: Setting = Setting::new(
    "tls-cert-file",
    "PATH",
    "PEM server certificate and intermediates. The gRPC port then accepts only TLS. All TLS \
     files are reloaded on change",
)
.if_unset("plaintext")
.security_critical();

const KEY_FILE: Setting = Setting::new(
    "tls-key-file",
    "PATH",
    "PEM private key of the server certificate",
)
.security_critical();

const CLIENT_CA_FILE: Setting = Setting::new(
    "tls-client-ca-file",
    "PATH",
    "PEM CA certificates that verify clients. Enables mutual TLS",
)
.security_critical();

const CLIENT_AUTH: Setting = Setting::new(
    "tls-client-auth",
    "MODE",
    "Whether mutual TLS clients must present a certificate: require or optional",
)
.default("require");

pub(super) const INSECURE: Setting = Setting::switch(
    "insecure",
    "Allow plaintext on a non-loopback address, for example behind a TLS proxy. Ignored if \
     --tls-cert-file is set",
);

pub(super) fn read(sources: &mut Sources) -> Result<Option<TlsFiles>, SettingsError> {
    let certificate = sources.optional(&CERT_FILE, values::path)?;
    let key = sources.optional(&KEY_FILE, values::path)?;
    let authorities = sources.optional(&CLIENT_CA_FILE, values::path)?;
    let required = sources.get(&CLIENT_AUTH, values::client_auth)?;
    // A file is exempt because the output of `claimlock config` includes the default.
    if required && !matches!(sources.origin(&CLIENT_AUTH), Origin::File(_)) {
        sources.require(&CLIENT_AUTH, &CLIENT_CA_FILE)?;
    }
    sources.require(&CERT_FILE, &KEY_FILE)?;
    sources.require(&KEY_FILE, &CERT_FILE)?;
    if authorities.is_some() && certificate.is_none() {
        return Err(sources.invalid(&CLIENT_CA_FILE, "requires tls-cert-file and tls-key-file"));
    }
    Ok(certificate.zip(key).map(|(certificate, key)| TlsFiles {
        certificate,
        key,
        clients: authorities.map(|authorities| ClientCertificates {
            authorities,
            required,
        }),
    }))
}
