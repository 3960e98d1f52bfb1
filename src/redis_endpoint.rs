//! The parts of a Redis URL that describe replication: topology, hosts and acknowledgements.

use percent_encoding::percent_decode_str;
use std::path::PathBuf;

/// Query parameters. Each has a setting, prefixed with `redis-`, that overrides it.
pub(crate) const REPLICA_ACKS: &str = "replica_acks";
pub(crate) const SENTINEL_USER: &str = "sentinel_user";
pub(crate) const SENTINEL_PASSWORD: &str = "sentinel_password";
pub(crate) const SENTINEL_PASSWORD_FILE: &str = "sentinel_password_file";

/// The schemes that accept a `+sentinel` or `+cluster` suffix.
pub(crate) const TCP_SCHEMES: [&str; 4] = ["redis", "rediss", "valkey", "valkeys"];

/// How the primaries are found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Discovery {
    /// One address, which may turn out to be a cluster node.
    #[default]
    Direct,
    /// Through Sentinels that monitor a primary of this name.
    Sentinel(String),
    Cluster,
}

/// A parsed Redis URL. Has no `Debug` because it contains passwords.
#[derive(Clone, Default)]
pub(crate) struct Endpoint {
    pub(crate) discovery: Discovery,
    /// Sentinels or cluster seeds; empty for [`Discovery::Direct`].
    pub(crate) hosts: Vec<(String, u16)>,
    /// An ordinary URL with the first host and the data nodes' options. Not yet validated.
    pub(crate) node_url: String,
    /// `None` follows the replicas that are online.
    pub(crate) replica_acks: Option<u8>,
    pub(crate) sentinel_user: Option<String>,
    pub(crate) sentinel_password: Option<String>,
    pub(crate) sentinel_password_file: Option<PathBuf>,
}

impl Endpoint {
    /// Splits a URL. Errors never quote it, because any part could be a badly encoded password.
    pub(crate) fn parse(url: &str) -> Result<Self, &'static str> {
        let (base, query) = url.split_once('?').unwrap_or((url, ""));
        let mut endpoint = Self::from_base(base)?;
        let mut separator = '?';
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            if !endpoint.take_parameter(pair)? {
                endpoint.node_url.push(separator);
                endpoint.node_url.push_str(pair);
                separator = '&';
            }
        }
        Ok(endpoint)
    }

    fn from_base(base: &str) -> Result<Self, &'static str> {
        let (scheme, rest) = base.split_once("://").unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let (scheme, suffix) = scheme.split_once('+').unwrap_or((&scheme, ""));
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (login, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
        let (discovery, database, default_port) = match (TCP_SCHEMES.contains(&scheme), suffix) {
            (true, "sentinel" | "cluster") if path.contains('@') => {
                return Err("has an @ in its path; write / in a password as %2F, and @ as %40");
            }
            (true, "sentinel") => match path.split_once('/').unwrap_or((path, "")) {
                ("", _) => {
                    return Err("has no primary name; use redis+sentinel://host:26379/mymaster");
                }
                (name, database) => (Discovery::Sentinel(decode(name)), database, 26379),
            },
            (true, "cluster") if matches!(path, "" | "0" | "0/") => (Discovery::Cluster, "", 6379),
            (true, "cluster") => return Err("has a path, but a cluster uses only database 0"),
            (true, "") if hosts.contains(',') => {
                return Err("has several hosts; use redis+sentinel:// or redis+cluster://");
            }
            _ => {
                return Ok(Self {
                    node_url: base.to_owned(),
                    ..Self::default()
                });
            }
        };
        let first = hosts.split(',').next().unwrap_or_default();
        let hosts = hosts.split(',').map(|host| parse_host(host, default_port));
        Ok(Self {
            discovery,
            hosts: hosts.collect::<Option<_>>().ok_or(
                "has an invalid host; use the form host:port,host:port, with IPv6 addresses in \
                 brackets and ? in a password as %3F",
            )?,
            node_url: format!("{scheme}://{login}{first}/{database}"),
            ..Self::default()
        })
    }

    /// Returns `false` for a parameter that belongs to the driver. The last occurrence wins.
    fn take_parameter(&mut self, pair: &str) -> Result<bool, &'static str> {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = decode(value);
        match (name, &self.discovery) {
            (REPLICA_ACKS, _) => {
                let invalid = "has an invalid replica_acks; expected 0 to 255";
                self.replica_acks = Some(value.parse().map_err(|_| invalid)?);
            }
            (SENTINEL_USER, Discovery::Sentinel(_)) => self.sentinel_user = Some(value),
            (SENTINEL_PASSWORD, Discovery::Sentinel(_)) => {
                (self.sentinel_password, self.sentinel_password_file) = (Some(value), None);
            }
            (SENTINEL_PASSWORD_FILE, Discovery::Sentinel(_)) => {
                self.sentinel_password_file = Some(value.into());
            }
            (SENTINEL_USER | SENTINEL_PASSWORD | SENTINEL_PASSWORD_FILE, _) => {
                return Err("has Sentinel credentials, which require a redis+sentinel:// URL");
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn parse_host(text: &str, default_port: u16) -> Option<(String, u16)> {
    let url = url::Url::parse(&format!("redis://{text}")).ok()?;
    let host = url.host_str()?.trim_matches(['[', ']']);
    Some((host.to_owned(), url.port().unwrap_or(default_port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_separated_from_the_node_options() {
        let sentinel = |name: &str| Discovery::Sentinel(name.to_owned());
        for (url, discovery, hosts, node_url) in [
            ("redis://h/1", Discovery::Direct, vec![], "redis://h/1"),
            (
                "unix:/s?replica_acks=1&db=2",
                Discovery::Direct,
                vec![],
                "unix:/s?db=2",
            ),
            (
                "rediss+sentinel://u:p,w@a,b:1,[::1]/my%2Fname/3?protocol=resp3",
                sentinel("my/name"),
                vec![("a", 26379), ("b", 1), ("::1", 26379)],
                "rediss://u:p,w@a/3?protocol=resp3",
            ),
            (
                "Valkey+Cluster://[::1]:7000,b/0",
                Discovery::Cluster,
                vec![("::1", 7000), ("b", 6379)],
                "valkey://[::1]:7000/",
            ),
        ] {
            let endpoint = Endpoint::parse(url).expect(url);
            let found: Vec<_> = endpoint.hosts.iter().map(|(h, p)| (&**h, *p)).collect();
            assert_eq!(found, hosts);
            assert_eq!(endpoint.discovery, discovery);
            assert_eq!(endpoint.node_url, node_url);
        }
    }
}
