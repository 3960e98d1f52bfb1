//! Reply-parsing invariants for the fuzz targets in `fuzz/`.

use super::reply::{Fields, Reply};
use super::{cache, claims, keys, leases, locks};
use claimlock_domain::encryption::Encryptor;
use claimlock_domain::failure::Failure;
use claimlock_domain::fuzzing::claim_id;
use std::time::Instant;

type Read = fn(&mut Reply) -> Result<(), Failure>;

/// Every reply decoder.
const READERS: [Read; 10] = [
    |reply| claims::in_flight(reply).map(drop),
    |reply| claims::replay(&Encryptor::off(), &claim_id(), reply).map(drop),
    |reply| claims::claim_info(&claim_id(), reply).map(drop),
    |reply| leases::renewed(reply).map(drop),
    |reply| leases::loss(reply).map(drop),
    |reply| locks::holders(reply).map(drop),
    |reply| locks::numbers(reply.fields().nested()?).map(drop),
    |reply| locks::tokens(reply.fields().nested()?).map(drop),
    |reply| cache::exported(reply.fields(), Instant::now()).map(drop),
    |reply| reply.duration().map(drop),
];

/// Checks that decoding arbitrary replies does not panic and that parsed keys round-trip.
pub fn reply(data: &[u8]) {
    if let Ok(value) = redis::parse_redis_value(data) {
        for read in READERS {
            if let Ok(mut reply) = Reply::parse(value.clone()) {
                let _ = read(&mut reply);
            }
            // Also decode without the `{now, kind}` header, for deeper coverage.
            if let Ok(fields) = Fields::of(value.clone()) {
                let _ = read(&mut Reply::with(fields));
            }
        }
    }
    if let Ok(key) = std::str::from_utf8(data) {
        if let Some(id) = keys::parse_claim(key) {
            assert_eq!(keys::parse_claim(&keys::claim(&id).to_vec()[0]), Some(id));
        }
        if let Some(id) = keys::parse_lock(key) {
            assert_eq!(keys::parse_lock(&keys::lock(&id).to_vec()[1]), Some(id));
        }
    }
}

#[cfg(test)]
#[test]
fn corpus_satisfies_invariants() {
    claimlock_domain::fuzzing::tests::run("reply", reply);
}
