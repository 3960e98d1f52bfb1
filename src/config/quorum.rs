//! Settings of the lock quorum.

use std::collections::HashSet;
use std::fmt;
use std::time::Duration;

use super::RedisUrl;
use crate::redis_endpoint::Discovery;
use claimlock_common::settings::setting::{Setting, Topic};
use claimlock_common::settings::sources::Sources;
use claimlock_common::settings::{Origin, SettingsError};

pub(super) const TOPIC: Topic = Topic {
    heading: "Lock quorum",
    settings: &[URL, URL_FILE, MAX_LEASE],
};

const URL: Setting = Setting::new(
    "lock-quorum-url",
    "URL",
    "An independent Redis primary. Repeat the flag 3, 5 or 7 times, or separate the URLs with \
     commas, to take locks on a majority of them. Claims are not affected",
)
.if_unset("locks are in the main store")
.repeatable()
.security_critical();

const URL_FILE: Setting = Setting::new(
    "lock-quorum-url-file",
    "PATH",
    "File that contains the URLs, one per line, instead of --lock-quorum-url",
)
.security_critical();

const MAX_LEASE: Setting = Setting::new(
    "lock-quorum-max-lease",
    "DURATION",
    "Maximum lease plus lock delay, and maximum hold, of a lock on the quorum. A member cannot \
     vote for this long after it starts",
)
.default("60s")
.range("1s", "24h");

/// Independent Redis primaries, a majority of which holds each lock.
#[derive(Clone, Debug)]
pub struct LockQuorum {
    /// 3, 5 or 7 URLs, with their credentials.
    pub members: Vec<RedisUrl>,
    /// The longest time for which a lock stays taken without a renewal.
    pub max_lease: Duration,
}

struct Members(Vec<RedisUrl>);

impl Members {
    fn parse(text: &str) -> Result<Self, String> {
        let is_separator = |c: char| c == ',' || c.is_whitespace();
        let (mut members, mut servers) = (Vec::new(), HashSet::new());
        for (url, number) in text.split(is_separator).filter(|u| !u.is_empty()).zip(1..) {
            let problem = |problem: &str| format!("URL {number} {problem}");
            let url = RedisUrl::parse(url).map_err(|why| match text.contains('@') {
                true => problem(&why) + "; in a password, encode a comma as %2C",
                false => problem(&why),
            })?;
            let endpoint = url.endpoint();
            if endpoint.discovery != Discovery::Direct || endpoint.replica_acks > Some(0) {
                return Err(problem(
                    "must name one primary, without Sentinel, Cluster or replica_acks",
                ));
            }
            if !servers.insert(server(&endpoint.node_url)) {
                return Err(problem("names the same server as an earlier one"));
            }
            members.push(url);
        }
        match members.len() {
            3 | 5 | 7 => Ok(Self(members)),
            count => Err(format!("needs 3, 5 or 7 URLs, but has {count}")),
        }
    }
}

/// The host and port, or the socket path.
fn server(url: &str) -> (String, u16) {
    let url = url::Url::parse(url).expect("validated by `RedisUrl::parse`");
    let host = url.host_str().filter(|host| !host.is_empty());
    let host = host.map_or_else(|| url.path().to_owned(), str::to_ascii_lowercase);
    (host, url.port().unwrap_or(6379))
}

impl fmt::Display for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(RedisUrl::to_string)).join(","))
    }
}

pub(super) fn read(sources: &mut Sources) -> Result<Option<LockQuorum>, SettingsError> {
    let members = sources.url(&URL, &URL_FILE, Members::parse)?;
    let max_lease = sources.duration(&MAX_LEASE)?;
    // Not an error at the default value, which `claimlock config` prints.
    let is_set = sources.origin(&MAX_LEASE) != Origin::Default
        && MAX_LEASE.default.map(|text| MAX_LEASE.duration(text)) != Some(Ok(max_lease));
    if members.is_none() && is_set {
        return Err(sources.invalid(&MAX_LEASE, "requires lock-quorum-url"));
    }
    Ok(members.map(|Members(members)| LockQuorum { members, max_lease }))
}
