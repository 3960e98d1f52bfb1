//! Converts the parameters of a connection string to hosts and driver options.

use crate::postgres::connection_string::ConnectionString;
use crate::postgres::tls::Reach;
use nix::unistd::{User, geteuid};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use tokio_postgres::Config;
use tokio_postgres::config::ChannelBinding;

const DEFAULT_PORT: u16 = 5432;
/// Idle time before TCP keepalive probes start, to detect a dead server without traffic.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);

/// One entry of the host list.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Host {
    /// A host name, an IP address, or the directory of a Unix socket.
    pub(super) name: String,
    /// `hostaddr`, which replaces the DNS lookup.
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
}

impl Host {
    pub(super) fn is_socket(&self) -> bool {
        self.address.is_none() && self.name.starts_with('/')
    }

    /// A name is not resolved for this, because DNS must not decide whether TLS is needed.
    pub(super) fn reach(&self) -> Reach {
        match self.address.or(self.name.parse().ok()) {
            _ if self.is_socket() => Reach::Socket,
            Some(ip) if ip.to_canonical().is_loopback() => Reach::Loopback,
            None if self.name.eq_ignore_ascii_case("localhost") => Reach::Loopback,
            _ => Reach::Network,
        }
    }
}

/// The socket directory of distribution packages, or else of PostgreSQL's own builds.
pub(super) fn default_socket_directory() -> &'static str {
    let packaged = "/var/run/postgresql";
    if Path::new(packaged).is_dir() {
        packaged
    } else {
        "/tmp"
    }
}

pub(super) fn hosts(parameters: &ConnectionString) -> Result<Vec<Host>, String> {
    let list = |name| -> Vec<&str> {
        let list = parameters.get(name).into_iter();
        list.flat_map(|list| list.split(',')).collect()
    };
    let (names, addresses, mut ports) = (list("host"), list("hostaddr"), list("port"));
    if !names.is_empty() && !addresses.is_empty() && names.len() != addresses.len() {
        return Err("host and hostaddr must have the same number of entries".into());
    }
    let count = names.len().max(addresses.len()).max(1);
    if ports.len() == 1 {
        ports = ports.repeat(count);
    } else if !ports.is_empty() && ports.len() != count {
        return Err("port must have one entry, or one for each host".into());
    }
    let host = |index: usize| {
        let [name, address, port] = [&names, &addresses, &ports]
            .map(|list| list.get(index).copied().filter(|entry| !entry.is_empty()));
        let name = name.or(address).unwrap_or(default_socket_directory());
        if name.starts_with('@') {
            return Err("host: abstract Unix sockets are not supported");
        }
        if name.contains('@') && !name.starts_with('/') {
            return Err("host contains @; in a user name or password, encode it as %40");
        }
        Ok(Host {
            name: name.to_owned(),
            address: (address.map(str::parse).transpose())
                .or(Err("hostaddr must be an IP address"))?,
            port: (port.map_or(Ok(DEFAULT_PORT), |port| port.trim().parse()))
                .or(Err("port must be a number up to 65535"))?,
        })
    };
    Ok((0..count).map(host).collect::<Result<_, _>>()?)
}

/// An integer parameter. Zero and negative values select the default.
pub(super) fn positive(parameters: &ConnectionString, name: &str) -> Option<u32> {
    let value = parameters.get(name)?.trim().parse().ok();
    value.filter(|value| *value > 0)
}

pub(super) fn seconds(parameters: &ConnectionString, name: &str) -> Option<Duration> {
    positive(parameters, name).map(|seconds| Duration::from_secs(seconds.into()))
}

/// The driver options that are the same for every host and connection.
pub(super) fn driver_config(parameters: &ConnectionString) -> Result<Config, String> {
    let user = match parameters.get("user") {
        Some(user) => user.to_owned(),
        None => (User::from_uid(geteuid()).ok().flatten())
            .map(|user| user.name)
            .ok_or("missing user; expected postgres://user@host/database")?,
    };
    let application = (parameters.get("application_name"))
        .or(parameters.get("fallback_application_name"))
        .unwrap_or("claimlock");
    let mut config = Config::new();
    config
        .dbname(parameters.get("dbname").unwrap_or(&user))
        .user(user)
        .application_name(application)
        .keepalives(!parameters.is("keepalives", "0"))
        .keepalives_idle(seconds(parameters, "keepalives_idle").unwrap_or(KEEPALIVE_IDLE));
    if let Some(options) = parameters.get("options") {
        config.options(options);
    }
    if let Some(interval) = seconds(parameters, "keepalives_interval") {
        config.keepalives_interval(interval);
    }
    if let Some(count) = positive(parameters, "keepalives_count") {
        config.keepalives_retries(count);
    }
    if let Some(millis) = positive(parameters, "tcp_user_timeout") {
        config.tcp_user_timeout(Duration::from_millis(millis.into()));
    }
    if parameters.is("channel_binding", "require") {
        config.channel_binding(ChannelBinding::Require);
    } else if parameters.is("channel_binding", "disable") {
        config.channel_binding(ChannelBinding::Disable);
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_lists_are_matched_with_addresses_and_ports() {
        let socket = format!("{}:5432", default_socket_directory());
        for (text, expected) in [
            ("dbname=d", socket.as_str()),
            ("host=a,b port=1", "a:1 b:1"),
            ("host=a,/b port=,2", "a:5432 /b:2"),
            ("hostaddr=::1", "::1:5432"),
            ("host=a,b hostaddr=::1", "host and hostaddr must"),
            ("host=a port=1,2", "port must have"),
            ("port=65536", "port must be"),
            ("hostaddr=a", "hostaddr must be"),
            ("postgres://u:se@cret@h", "host contains @"),
        ] {
            let found = match hosts(&ConnectionString::parse(text).expect(text)) {
                Ok(hosts) => (hosts.iter())
                    .map(|host| format!("{}:{} ", host.name, host.port))
                    .collect(),
                Err(error) => error,
            };
            assert!(found.starts_with(expected), "{text}: {found}");
        }
    }

    #[test]
    fn tcp_options_have_libpq_units() {
        let text = "user=u tcp_user_timeout=1500 keepalives_idle=7 keepalives_count=2";
        let config = driver_config(&ConnectionString::parse(text).expect(text)).expect(text);
        let timeout = Duration::from_millis(1500);
        assert_eq!(config.get_tcp_user_timeout(), Some(&timeout));
        assert_eq!(config.get_keepalives_idle(), Duration::from_secs(7));
        assert_eq!(config.get_keepalives_retries(), Some(2));
    }
}
