//! Opens a connection to one of the addresses of a list of endpoints.

use super::sender::Sender;
use super::tls::{Tls, TlsFiles};
use crate::fork::Socket;
use crate::internal::tls::is_exposed;
use crate::{BadSettings, Settings, environment};
use http::Uri;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Status;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a slow name or address delays the others (RFC 8305).
const STAGGER: Duration = Duration::from_millis(250);
/// How long the last address may stay silent before it is tried again on another socket. A load
/// balancer, such as a Kubernetes Service, sends every packet of a socket to the same dead server.
const REDIAL: Duration = Duration::from_millis(500);
/// How long a lookup may take if the addresses of an earlier one can be used instead.
const LOOKUP_PATIENCE: Duration = Duration::from_secs(1);

/// Addresses, each with the index of its endpoint.
type Addresses = Vec<(usize, SocketAddr)>;

/// The endpoints and TLS settings of a client.
pub(crate) struct Dialer {
    /// Each has only a scheme, a host and an optional port.
    endpoints: Vec<Uri>,
    name: String,
    tls: Option<Tls>,
    last_resolved: Arc<Mutex<Option<Addresses>>>,
}

/// An open connection.
#[derive(Clone)]
pub(super) struct Connected {
    pub(super) sender: Sender,
    pub(super) origin: Uri,
    /// The position of its address among those of all endpoints.
    pub(super) address_index: usize,
    pub(super) has_responded: Arc<AtomicBool>,
}

impl Dialer {
    pub(crate) fn new(settings: &Settings, files: TlsFiles) -> Result<Self, BadSettings> {
        let urls = settings.endpoint.split(',').map(str::trim);
        let endpoints: Option<Vec<_>> = urls.filter(|url| !url.is_empty()).map(origin).collect();
        let is_valid = |all: &Vec<Uri>| {
            !all.is_empty() && all.iter().all(|url| url.scheme() == all[0].scheme())
        };
        let endpoints = endpoints.filter(is_valid);
        let endpoints =
            endpoints.ok_or_else(|| BadSettings::Endpoint(redacted(&settings.endpoint)))?;
        refuse_plaintext(&endpoints, settings, &files)?;
        let names: Vec<_> = endpoints.iter().map(Uri::to_string).collect();
        let names: Vec<_> = names.iter().map(|url| url.trim_end_matches('/')).collect();
        Ok(Self {
            tls: (is_tls(&endpoints[0]).then(|| Tls::new(settings, files))).transpose()?,
            name: names.join(","),
            endpoints,
            last_resolved: Arc::default(),
        })
    }

    pub(crate) fn copy(&self) -> Self {
        Self {
            endpoints: self.endpoints.clone(),
            name: self.name.clone(),
            tls: self.tls.as_ref().map(Tls::copy),
            last_resolved: Arc::default(),
        }
    }

    /// The endpoints for error messages, without any user name or password.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Increases whenever the TLS files change.
    pub(crate) fn tls_generation(&self) -> u64 {
        self.tls.as_ref().map_or(0, Tls::generation)
    }

    pub(crate) fn reload_tls(&self) {
        self.tls.iter().for_each(Tls::reload);
    }

    /// Connects to the address at index `first`, or failing that to one of those after it.
    pub(super) async fn connect(&self, first: usize) -> Result<Connected, Status> {
        let connect = async {
            let addresses = self
                .or_last_resolved(Self::resolve(self.endpoints.clone()))
                .await?;
            let (address_index, stream) = connect_any(&addresses, first, Socket::connect).await?;
            let origin = self.endpoints[addresses[address_index].0].clone();
            let sender = match &self.tls {
                Some(tls) => Sender::handshake(tls.connect(host(&origin), stream).await?).await?,
                None => Sender::handshake(stream).await?,
            };
            Ok(Connected {
                sender,
                origin,
                address_index,
                has_responded: Arc::default(),
            })
        };
        let timed_out = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "connect timed out"));
        let result = timeout(CONNECT_TIMEOUT, connect).await;
        result.unwrap_or_else(timed_out).map_err(transport_error)
    }

    /// Servers close old connections, so a DNS outage would otherwise become the client's outage.
    async fn or_last_resolved(
        &self,
        lookup: impl Future<Output = io::Result<Addresses>> + Send + 'static,
    ) -> io::Result<Addresses> {
        let shared = self.last_resolved.clone();
        let last = shared.lock().expect("mutex poisoned").clone();
        // In its own task, so that a late result serves the next connection.
        let lookup = tokio::spawn(async move {
            let found = lookup.await?;
            *shared.lock().expect("mutex poisoned") = Some(found.clone());
            Ok(found)
        });
        let Some(last) = last else {
            return lookup.await?;
        };
        match timeout(LOOKUP_PATIENCE, lookup).await {
            Ok(Ok(Ok(found))) => Ok(found),
            _ => Ok(last),
        }
    }

    /// Returns at least one address. They are sorted, because DNS servers shuffle them.
    async fn resolve(endpoints: Vec<Uri>) -> io::Result<Addresses> {
        let mut lookups = JoinSet::new();
        for (index, endpoint) in endpoints.iter().enumerate() {
            let default_port = if is_tls(endpoint) { 443 } else { 80 };
            let port = endpoint.port_u16().unwrap_or(default_port);
            let lookup = lookup_host((host(endpoint).to_owned(), port));
            lookups.spawn(async move { Ok(lookup.await?.map(move |address| (index, address))) });
        }
        let (mut addresses, mut error) = (Vec::new(), io::Error::other("host has no address"));
        loop {
            let patience = if addresses.is_empty() {
                CONNECT_TIMEOUT
            } else {
                STAGGER
            };
            match timeout(patience, lookups.join_next()).await {
                Ok(Some(lookup)) => match lookup? {
                    Ok(found) => addresses.extend(found),
                    Err(failed) => error = failed,
                },
                _ if addresses.is_empty() => return Err(error),
                _ => break,
            }
        }
        addresses.sort_unstable();
        addresses.dedup();
        Ok(addresses)
    }
}

/// A token would be readable on the network, and a certificate shows that TLS was intended.
fn refuse_plaintext(
    endpoints: &[Uri],
    settings: &Settings,
    files: &TlsFiles,
) -> Result<(), BadSettings> {
    let has_pem = settings.ca_pem.is_some() || settings.identity_pem.is_some();
    let what = if settings.has_credential() {
        "a token"
    } else if has_pem || files.ca.is_some() || files.identity.is_some() {
        "a TLS file"
    } else {
        return Ok(());
    };
    match endpoints.iter().find(|url| is_exposed(url)) {
        Some(url) if !settings.insecure.unwrap_or_else(environment::is_insecure) => {
            let host = url.host().unwrap_or_default().to_owned();
            Err(BadSettings::Plaintext { what, host })
        }
        _ => Ok(()),
    }
}

/// Tries the next address as soon as one fails or is slow. Returns the first that connects.
async fn connect_any<T: Send + 'static, F: Future<Output = io::Result<T>> + Send + 'static>(
    addresses: &[(usize, SocketAddr)],
    first: usize,
    mut connect: impl FnMut(SocketAddr) -> F,
) -> io::Result<(usize, T)> {
    let mut order = (0..addresses.len()).map(|offset| (first + offset) % addresses.len());
    let (mut again, mut redial) = (order.clone().cycle(), None);
    let mut attempts = JoinSet::new();
    let mut error: Option<io::Error> = None;
    loop {
        if let Some(index) = order.next().or(redial.take()) {
            let connect = connect(addresses[index].1);
            attempts.spawn(async move { Ok((index, connect.await?)) });
        }
        let has_tried_all = order.len() == 0;
        let patience = if has_tried_all { REDIAL } else { STAGGER };
        match timeout(patience, attempts.join_next()).await {
            Ok(Some(attempt)) => match attempt? {
                Ok(connected) => return Ok(connected),
                // A refusal says more than, for example, an unreachable IPv6 network.
                Err(failed) => {
                    let is_refusal =
                        |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
                    error = error.filter(is_refusal).or(Some(failed));
                }
            },
            Ok(None) => return Err(error.expect("there is at least one address")),
            Err(_) if has_tried_all => redial = again.next(),
            Err(_) => {}
        }
    }
}

/// Parses a URL, and drops its user name, password and path.
fn origin(url: &str) -> Option<Uri> {
    // A second "://" means that a comma is missing.
    let (scheme, rest) = url.split_once("://").filter(|it| !it.1.contains("://"))?;
    let authority = rest.split(['/', '?', '#']).next()?.rsplit('@').next()?;
    let url: Uri = format!("{scheme}://{authority}").parse().ok()?;
    let host = url.host().filter(|host| !host.is_empty())?;
    // `Uri` accepts a port that is not a 16-bit number, and then reports none.
    let has_bad_port = authority.strip_prefix(host)?.len() > 1 && url.port().is_none();
    (matches!(url.scheme_str()?, "http" | "https") && !has_bad_port).then_some(url)
}

/// Hides whatever could be a password in an invalid endpoint, even if it contains a delimiter.
fn redacted(text: &str) -> String {
    let Some((secret, rest)) = text.rsplit_once('@') else {
        return text.to_owned();
    };
    let mut schemes = ["http://", "https://"].into_iter();
    let scheme = schemes.find(|it| secret.starts_with(it));
    format!("{}***@{rest}", scheme.unwrap_or_default())
}

fn is_tls(endpoint: &Uri) -> bool {
    endpoint.scheme_str() == Some("https")
}

/// Without the brackets of an IPv6 address.
fn host(endpoint: &Uri) -> &str {
    endpoint.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// `UNAVAILABLE` with a source, which marks it as a transport error.
pub(super) fn transport_error(error: impl Error + Send + Sync + 'static) -> Status {
    let mut status = Status::unavailable("transport error");
    status.set_source(Arc::new(error));
    status
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpSocket};

    fn dialer(endpoint: &str) -> Result<Dialer, BadSettings> {
        let settings = Settings {
            endpoint: endpoint.to_owned(),
            ..Settings::default()
        };
        Dialer::new(&settings, TlsFiles::default())
    }

    #[test]
    fn an_endpoint_is_a_list_of_urls_with_one_scheme() {
        for (endpoint, name) in [
            ("http://a", Some("http://a")),
            ("http://user:s{cr@t@a:1/a path", Some("http://a:1")),
            (
                " http://a:1, http://[::1]:2,",
                Some("http://a:1,http://[::1]:2"),
            ),
            ("http://a:1,https://b:1", None),
            ("http://a:1,b:1", None),
            ("http://user:secret@a:74200", None),
            ("user:secret,@a", None),
            ("http://a;http://b", None),
            ("ftp://a", None),
            (",", None),
        ] {
            let dialer = dialer(endpoint);
            assert_eq!(dialer.as_ref().ok().map(Dialer::name), name, "{endpoint}");
            assert!(!format!("{:?}", dialer.err()).contains("secret"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn dns_outage_keeps_the_last_addresses() {
        let dialer = dialer("http://a").unwrap();
        // How many seconds a lookup takes, the port that it finds, and the port that is used.
        for (seconds, found, used) in [
            (0, None, None),
            (2, Some(1), Some(1)),
            (0, None, Some(1)),
            (2, Some(2), Some(1)),
            (2, None, Some(2)),
            (0, Some(3), Some(3)),
        ] {
            let lookup = dialer.or_last_resolved(async move {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                let port = found.ok_or(io::ErrorKind::NotFound)?;
                Ok(vec![(0, ([127, 0, 0, 1], port).into())])
            });
            assert_eq!(lookup.await.ok().map(|all| all[0].1.port()), used);
            tokio::time::sleep(CONNECT_TIMEOUT).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_is_tried_again_on_another_socket() {
        let mut sockets = 0;
        let only_the_fourth_connects = |_| {
            sockets += 1;
            let connects = sockets == 4;
            async move {
                if !connects {
                    std::future::pending::<()>().await;
                }
                Ok(())
            }
        };
        let addresses = [(0, ([127, 0, 0, 1], 7420).into())];
        let connect = connect_any(&addresses, 0, only_the_fourth_connects);
        timeout(CONNECT_TIMEOUT, connect).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn round_robin_skips_refusing_address() {
        let bind = || TcpListener::bind("127.0.0.1:0");
        let listeners = [bind().await.unwrap(), bind().await.unwrap()];
        let refusing = TcpSocket::new_v4().unwrap();
        refusing.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let [a, c] = listeners.each_ref().map(|open| open.local_addr().unwrap());
        let b = refusing.local_addr().unwrap();
        let dialer = dialer(&format!("http://{a},http://{b},http://{c}")).unwrap();
        for (first, expected) in [(0, a), (1, c), (2, c), (3, a)] {
            let connected = dialer.connect(first).await.unwrap();
            assert_eq!(connected.origin.port_u16(), Some(expected.port()));
        }
    }
}
