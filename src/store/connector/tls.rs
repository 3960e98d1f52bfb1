//! Opens TLS streams to Redis. The driver's own TLS does not accept a custom certificate verifier.

use super::{ConnectOptions, Connector};
use claimlock_common::tls;
use claimlock_common::tls::{ServerVerifier, pem};
use futures_util::future::select_ok;
use redis::ConnectionAddr;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Tries all addresses of `host` concurrently, as the driver does.
pub(super) async fn connect(
    connector: &Connector,
    host: &str,
    port: u16,
) -> io::Result<TlsStream<TcpStream>> {
    let config = config(&connector.options, aliases(connector, host))?;
    let connector = TlsConnector::from(Arc::new(config));
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let mut attempts = Vec::new();
    for address in lookup_host((host, port)).await? {
        attempts.push(Box::pin(TcpStream::connect(address)));
    }
    if attempts.is_empty() {
        return Err(io::Error::other("failed to lookup address: none found"));
    }
    let (stream, _) = select_ok(attempts).await?;
    connector.connect(name, stream).await
}

/// Some providers announce IPs, but issue certificates only for the host name in the URL.
fn aliases(connector: &Connector, host: &str) -> Vec<ServerName<'static>> {
    let mut names = Vec::new();
    for seed in connector.seeds() {
        match seed {
            ConnectionAddr::TcpTls { host: listed, .. } if listed != host => {
                names.extend(ServerName::try_from(listed));
            }
            _ => return Vec::new(),
        }
    }
    names
}

fn config(options: &ConnectOptions, aliases: Vec<ServerName<'static>>) -> io::Result<ClientConfig> {
    let verifier = match &options.ca_file {
        Some(path) => load(path, ServerVerifier::from_pem)?,
        None => ServerVerifier::system()
            .map_err(|_| io::Error::other("the system trust store is empty; set redis-ca-file"))?,
    };
    let verifier = verifier.with_aliases(aliases);
    let Some((certificate, key)) = &options.identity_files else {
        return Ok(verifier.config(None));
    };
    let chain = load(certificate, pem::certificates)?;
    let identity = tls::identity(chain, load(key, pem::private_key)?).map_err(|error| {
        let cause = tls::explain(error);
        io::Error::other(format!("redis-cert-file and redis-key-file: {cause}"))
    })?;
    Ok(verifier.config(Some(identity)))
}

fn load<T>(path: &Path, parse: impl Fn(&[u8]) -> Result<T, String>) -> io::Result<T> {
    tls::load(path, parse).map_err(|error| unreadable(path, error.why))
}

pub(super) fn unreadable(path: &Path, cause: impl Display) -> io::Error {
    io::Error::other(format!("cannot read {}: {cause}", path.display()))
}
