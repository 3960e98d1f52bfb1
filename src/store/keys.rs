//! Builds and parses all Redis keys.
//!
//! The keys of one claim or lock share a hash tag, so they map to one cluster slot and one script
//! can access them all. Name components are percent-encoded, so `/`, `{`, `}` and `%` cannot cause
//! collisions.
//!
//! ```text
//! cl:c:{tenant/scope/key}      claim record
//! cl:c:{tenant/scope/key}:r    response, if it is large or expires before the record
//! cl:u, cl:u{number}           index of open claims: one in all, or one per slot
//! the first index + :s, :d     progress of the scan that completes the index, and when it is due
//! the first index + :n         the turn at that scan
//! cl:u:a                       each instance's heartbeat: [time, additions, changes]
//! cl:l:{tenant/resource}:h     lock holders
//! cl:l:{tenant/resource}:e     end time of each hold
//! cl:l:{tenant/resource}:m     holder limits
//! cl:l:{tenant/resource}:s     spent tokens
//! cl:l:{tenant/resource}:l     live holders
//! cl:l:{tenant/resource}:q     FIFO queue
//! cl:l:{tenant/resource}:w     waiter details
//! cl:l:{tenant/resource}:d     waiter heartbeat deadlines
//! cl:l:{tenant/resource}:g     on a quorum member: latest grant, reservation and spent tokens
//! cl:l:{tenant/resource}:g:o   its queue order
//! cl:l:{tenant/resource}:g:i   its waiter details
//! cl:m{number}                 data loss marker of a primary
//! cl:m:id                      exists if the ledger with this ID or incarnation was checked against this Redis
//! cl:m:lineage                 the ID of the first ledger of this lineage that was used with this Redis
//! cl:m:losses                  records of data loss
//! cl:s{number}:instance        an instance's sequence on a primary
//! cl:i{number}                 the instances, and which run of a primary each has checked
//! cl:q                         a quorum member's marker
//! cl:probe, cl:probe{number}   test write
//! any prefix and tag + :b      replication barrier; exists only within that script
//! cl:w:instance                wake-up channel
//! ```

use super::topology::slots;
use claimlock_domain::name::{ClaimId, IdempotencyKey, LockId, Prefix, Resource, Scope, Tenant};
use percent_encoding::{
    AsciiSet, NON_ALPHANUMERIC, PercentEncode, percent_decode_str, utf8_percent_encode,
};
use redis::{RedisWrite, ToRedisArgs};
use std::io::Write as _;
use uuid::Uuid;

/// The prefix of every key.
pub(crate) const PREFIX: &str = "cl:";

/// A short-lived key for test writes.
pub(crate) const PROBE: &str = "cl:probe";

/// The scripts of a quorum member also know this name.
pub(super) const MARKER: &str = "cl:q";

pub(super) const DATA_LOSSES: &str = "cl:m:losses";

pub(super) const ACTIVITY: &str = "cl:u:a";
/// The MATCH patterns for every claim record and every [`slot_index`].
pub(super) const ALL_CLAIMS: &str = "cl:c:{*}";
pub(super) const SLOT_INDEXES: &str = "cl:u{*}";

pub(super) const CLAIM: &str = "cl:c:{";
const LOCK: &str = "cl:l:{";
const LOCK_SUFFIXES: &[&str] = &[":h", ":e", ":m", ":s", ":l", ":q", ":w", ":d"];
const LOCK_ENDS: &str = "}:e";
const QUORUM_GRANT: &str = "}:g";
/// The prefix of every channel.
pub(crate) const CHANNEL: &str = "cl:w:";

/// Escapes every character that is special in a key, hash tag or MATCH pattern.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

fn encode(part: &str) -> PercentEncode<'_> {
    utf8_percent_encode(part, ENCODED)
}

fn decode(part: &str) -> Option<String> {
    Some(percent_decode_str(part).decode_utf8().ok()?.into_owned())
}

/// The KEYS of a script call. They are joined only when a command is written, because a lock has
/// eight.
#[derive(Clone, Debug)]
pub(crate) struct Keys {
    tag: String,
    suffixes: &'static [&'static str],
}

impl Keys {
    /// What every key starts with. It maps to their cluster slot.
    pub(super) fn tag(&self) -> &str {
        &self.tag
    }

    pub(super) fn count(&self) -> usize {
        self.suffixes.len()
    }

    /// An upper bound on the total length.
    pub(super) fn bytes(&self) -> usize {
        self.count() * (self.tag.len() + 2)
    }

    pub(crate) fn to_vec(&self) -> Vec<String> {
        let key = |suffix: &&str| [&self.tag, *suffix].concat();
        self.suffixes.iter().map(key).collect()
    }
}

impl ToRedisArgs for Keys {
    fn write_redis_args<W: ?Sized + RedisWrite>(&self, out: &mut W) {
        for suffix in self.suffixes {
            let mut key = out.writer_for_next_arg();
            for part in [&self.tag, *suffix] {
                let written = key.write_all(part.as_bytes());
                written.expect("writing to a command cannot fail");
            }
        }
    }

    fn num_of_args(&self) -> usize {
        self.count()
    }
}

/// KEYS of the claim scripts: record, response.
pub(crate) fn claim(id: &ClaimId) -> Keys {
    let parts = [id.tenant.as_str(), id.scope.as_str(), id.key.as_str()];
    Keys {
        tag: tagged(CLAIM, parts),
        suffixes: &["", ":r"],
    }
}

/// The prefix and hash tag shared by all keys of one claim or lock.
fn tagged<const PARTS: usize>(start: &str, parts: [&str; PARTS]) -> String {
    let length = start.len() + parts.iter().map(|part| part.len() + 1).sum::<usize>();
    let mut tag = String::with_capacity(length);
    tag.push_str(start);
    for (number, part) in parts.into_iter().enumerate() {
        if number > 0 {
            tag.push('/');
        }
        tag.extend(encode(part));
    }
    tag.push('}');
    tag
}

/// KEYS of the lock scripts: holders, ends, limits, spent, live, queue, waiters, deadlines.
pub(crate) fn lock(id: &LockId) -> Keys {
    Keys {
        tag: tagged(LOCK, [id.tenant.as_str(), id.resource.as_str()]),
        suffixes: LOCK_SUFFIXES,
    }
}

/// Splits a text that starts with the [`Keys::tag`] of a lock into its keys and the rest.
pub(super) fn split_lock(text: &str) -> (Keys, &str) {
    let (tag, rest) = text.split_at(text.find('}').map_or(0, |end| end + 1));
    let (tag, suffixes) = (tag.to_owned(), LOCK_SUFFIXES);
    (Keys { tag, suffixes }, rest)
}

/// The key of the quorum's lock scripts.
pub(super) fn quorum_lock(id: &LockId) -> Keys {
    Keys {
        suffixes: &[":g"],
        ..lock(id)
    }
}

/// The index of open claims, if there is only one. The claim scripts also know this name.
pub(super) fn index() -> Keys {
    Keys {
        tag: "cl:u".to_owned(),
        suffixes: &[""],
    }
}

/// The index of the open claims in one cluster slot.
pub(super) fn slot_index(slot: u16) -> Keys {
    Keys {
        tag: format!("cl:u{{{}}}", slots::tag_for(slot)),
        suffixes: &[""],
    }
}

pub(super) fn marker() -> Keys {
    Keys {
        tag: MARKER.to_owned(),
        suffixes: &[""],
    }
}

/// A key for test writes whose cluster slot depends on `number`.
pub(crate) fn probe(number: u32) -> String {
    format!("{PROBE}{{{number}}}")
}

/// A data loss marker whose cluster slot depends on `number`.
pub(super) fn data_marker(number: u32) -> String {
    format!("cl:m{{{number}}}")
}

/// An instance's sequence, whose cluster slot depends on `number`.
pub(super) fn sequence(number: u32, instance: &InstanceId) -> String {
    format!("cl:s{{{number}}}:{}", instance.as_str())
}

/// A list of the instances, whose cluster slot depends on `number`.
pub(super) fn instances(number: u32) -> String {
    format!("cl:i{{{number}}}")
}

/// Shows that the ledger with this ID was set up on this Redis.
pub(super) fn ledger_marker(id: i64) -> String {
    format!("cl:m:{id}")
}

/// A key in the same cluster slot as `key` that never holds data.
pub(super) fn unused(key: &str) -> String {
    [key, ":b"].concat()
}

/// A random ID that identifies this process to scripts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct InstanceId(String);

impl InstanceId {
    pub(crate) fn new() -> Self {
        Self(Uuid::new_v4().simple().to_string())
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }
}

/// The wake-up channel of an instance.
pub(crate) fn channel(instance_id: &InstanceId) -> String {
    format!("{CHANNEL}{}", instance_id.as_str())
}

/// The MATCH pattern for claim records.
pub(super) fn claims_pattern(tenant: Option<&Tenant>, prefix: &Prefix) -> String {
    let tenant = tenant.map_or("*".to_owned(), |tenant| encode(tenant.as_str()).to_string());
    format!("{CLAIM}{tenant}/*/{}*}}", encode(prefix.as_str()))
}

/// The MATCH pattern for the `:e` key, which exists for every held lock.
pub(super) fn locks_pattern(tenant: Option<&Tenant>, prefix: &Prefix) -> String {
    lock_keys_pattern(tenant, prefix, LOCK_ENDS)
}

/// The same for the `:g` key on a quorum member.
pub(super) fn quorum_locks_pattern(tenant: Option<&Tenant>, prefix: &Prefix) -> String {
    lock_keys_pattern(tenant, prefix, QUORUM_GRANT)
}

fn lock_keys_pattern(tenant: Option<&Tenant>, prefix: &Prefix, suffix: &str) -> String {
    let tenant = tenant.map_or("*".to_owned(), |tenant| encode(tenant.as_str()).to_string());
    format!("{LOCK}{tenant}/{}*{suffix}", encode(prefix.as_str()))
}

/// Parses the key of a claim record. Returns `None` for any other key.
pub(super) fn parse_claim(key: &str) -> Option<ClaimId> {
    let tag = key.strip_prefix(CLAIM)?.strip_suffix('}')?;
    let mut parts = tag.split('/').map(decode);
    let (tenant, scope, key) = (parts.next()??, parts.next()??, parts.next()??);
    if parts.next().is_some() {
        return None;
    }
    Some(ClaimId {
        tenant: Tenant::parse(tenant).ok()?,
        scope: Scope::parse(scope).ok()?,
        key: IdempotencyKey::parse(key).ok()?,
    })
}

/// Parses the `:e` or `:g` key of a lock. Returns `None` for any other key.
pub(super) fn parse_lock(key: &str) -> Option<LockId> {
    let key = key.strip_prefix(LOCK)?;
    let tag = (key.strip_suffix(LOCK_ENDS)).or_else(|| key.strip_suffix(QUORUM_GRANT))?;
    let (tenant, resource) = tag.split_once('/')?;
    Some(LockId {
        tenant: Tenant::parse(decode(tenant)?).ok()?,
        resource: Resource::parse(decode(resource)?).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim_id(tenant: &str, scope: &str, key: &str) -> ClaimId {
        ClaimId {
            tenant: Tenant::parse(tenant.to_owned()).expect("a tenant"),
            scope: Scope::parse(scope.to_owned()).expect("a scope"),
            key: IdempotencyKey::parse(key.to_owned()).expect("a key"),
        }
    }

    const AWKWARD: [&str; 10] = [
        "a",
        "a:b",
        "b:c",
        "c",
        "a/b",
        "{x}",
        "}:r",
        "%2F",
        "\"'*?[a]\\",
        " ~",
    ];

    #[test]
    fn no_two_claims_share_a_key_and_each_reads_back() {
        let mut seen = std::collections::HashSet::new();
        for scope in AWKWARD.iter().copied().chain([""]) {
            for key in AWKWARD {
                let id = claim_id("t", scope, key);
                let keys = claim(&id).to_vec();
                assert_eq!(parse_claim(&keys[0]), Some(id));
                assert_eq!(parse_claim(&keys[1]), None);
                for one in keys {
                    assert!(seen.insert(one.clone()), "{one}");
                }
            }
        }
    }

    #[test]
    fn all_keys_of_one_thing_share_one_hash_tag() {
        let tag = |key: &str| -> String {
            let start = key.find('{').expect("an opening brace");
            let end = key[start..].find('}').expect("a closing brace") + start;
            assert!(end > start + 1, "an empty tag is no tag");
            key[start..=end].to_owned()
        };
        for name in AWKWARD {
            let keys = claim(&claim_id("t", name, name)).to_vec();
            assert!(keys.iter().all(|key| tag(key) == tag(&keys[0])));
            let id = LockId {
                tenant: Tenant::parse("t".to_owned()).expect("a tenant"),
                resource: Resource::parse(name.to_owned()).expect("a resource"),
            };
            let keys = lock(&id).to_vec();
            assert!(keys.iter().all(|key| tag(key) == tag(&keys[0])));
            assert_eq!(parse_lock(&keys[1]), Some(id));
            assert_eq!(parse_lock(&keys[0]), None);
        }
    }
}
