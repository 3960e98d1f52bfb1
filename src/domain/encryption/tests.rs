use super::super::fingerprint::Content;
use super::super::name::{IdempotencyKey, Operation, Scope, Tenant};
use super::*;

const OLD: &str = "old q83vASNFZ4mrze8BI0VniavN7wEjRWeJq83vASNFZ4k=";
const NEW: &str = "new AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn sealer(lines: &[&str]) -> Encryptor {
    Encryptor::with_keys(&lines.join("\n")).expect("a file of keys")
}

fn id(tenant: &str, scope: &str, key: &str) -> ClaimId {
    ClaimId {
        tenant: Tenant::parse(tenant.to_owned()).expect("a tenant"),
        scope: Scope::parse(scope.to_owned()).expect("a scope"),
        key: IdempotencyKey::parse(key.to_owned()).expect("a key"),
    }
}

fn fingerprint(body: &[u8]) -> Fingerprint {
    Fingerprint::of(&Operation::unnamed(), Content::Raw(body)).expect("a fingerprint")
}

fn response(body: &[u8]) -> StoredResponse {
    StoredResponse::stored(201, Vec::new(), body.to_vec())
}

#[test]
fn what_is_sealed_opens_for_its_own_claim_and_part_alone() {
    let sealer = sealer(&[NEW]);
    let own = id("t", "s", "k");
    let envelope = sealer.seal(&own, Part::Checkpoint, b"step 3 of 5");
    assert!(!envelope.windows(4).any(|window| window == b"step"));
    let opened = sealer.open(&own, Part::Checkpoint, &envelope);
    assert_eq!(opened.expect("it opens"), b"step 3 of 5");

    for other in [
        id("u", "s", "k"),
        id("t", "u", "k"),
        id("t", "s", "u"),
        id("t", "sk", "k"),
    ] {
        let opened = sealer.open(&other, Part::Checkpoint, &envelope);
        assert!(matches!(opened, Err(Failure::Defect(_))), "{other:?}");
    }
    let opened = sealer.open(&own, Part::Response, &envelope);
    assert!(matches!(opened, Err(Failure::Defect(_))));
    assert_ne!(
        sealer.seal(&own, Part::Checkpoint, b"step 3 of 5"),
        envelope
    );
}

#[test]
fn an_envelope_that_was_touched_or_cut_does_not_open() {
    let sealer = sealer(&[NEW]);
    let id = id("t", "s", "k");
    let envelope = sealer.seal(&id, Part::Response, b"x");
    for place in 0..envelope.len() {
        let mut touched = envelope.clone();
        // Of the first byte it makes a form that there is not.
        touched[place] ^= 0x80;
        let opened = sealer.open(&id, Part::Response, &touched);
        assert!(opened.is_err(), "byte {place}");
    }
    for length in 1..envelope.len() {
        let opened = sealer.open(&id, Part::Response, &envelope[..length]);
        assert!(opened.is_err(), "length {length}");
    }
}

#[test]
fn an_operator_sees_the_bytes_within_whatever_is_around_them() {
    let id = id("t", "s", "k");
    for sealer in [Encryptor::off(), sealer(&[NEW])] {
        for bytes in [&b""[..], b"a", b"step 3 of 5"] {
            let envelope = sealer.seal(&id, Part::Checkpoint, bytes);
            let first = envelope.first().copied().unwrap_or(0);
            let within = plaintext_len(envelope.len() as i64, first);
            assert_eq!(within, bytes.len() as i64, "{sealer:?}");
        }
    }
}

#[test]
fn an_older_key_opens_and_one_that_is_gone_is_told() {
    let id = id("t", "s", "k");
    let envelope = sealer(&[OLD]).seal_response(&id, &response(b"x"));
    let envelope = envelope.expect("it can be sealed");
    let open = |sealer: &Encryptor| sealer.open_response(&id, &envelope);
    for has_it in [sealer(&[NEW, OLD]), sealer(&["plain", OLD])] {
        assert_eq!(open(&has_it).expect("it opens"), response(b"x"));
    }
    // Another secret under its id is another key.
    let exchanged = NEW.replace("new", "old");
    for lacks_it in [sealer(&[NEW]), sealer(&[&exchanged]), Encryptor::off()] {
        assert!(matches!(open(&lacks_it), Err(Failure::SealingKeyGone)));
    }
}

#[test]
fn what_was_stored_before_there_were_keys_still_opens() {
    let id = id("t", "s", "k");
    let envelope = Encryptor::off().seal(&id, Part::Checkpoint, b"x");
    let opened = sealer(&[NEW]).open(&id, Part::Checkpoint, &envelope);
    assert_eq!(opened.expect("it opens"), b"x");
}

#[test]
fn hashes_are_found_again_under_every_key_there_was() {
    let id = id("t", "s", "k");
    let ages = [
        Encryptor::off(),
        sealer(&["plain", OLD]),
        sealer(&[OLD]),
        sealer(&[OLD, NEW]),
        sealer(&[NEW, OLD]),
        sealer(&["plain", NEW, OLD]),
    ];
    for before in &ages {
        for now in &ages[3..] {
            let (one, other) = (fingerprint(b"1"), fingerprint(b"2"));
            let stored = &before.fingerprints(&id, &one)[0];
            assert!(now.has_key_for(stored));
            assert!(now.fingerprints(&id, &one).contains(stored));
            assert!(!now.fingerprints(&id, &other).contains(stored));
            let stored = &before.digests(&id, Some(&response(b"1")))[0];
            assert!(now.has_key_for(stored));
            assert!(now.digests(&id, Some(&response(b"1"))).contains(stored));
            assert!(!now.digests(&id, Some(&response(b"2"))).contains(stored));
        }
    }
    let stored = &sealer(&[OLD]).fingerprints(&id, &fingerprint(b"1"))[0];
    assert!(!sealer(&[NEW]).has_key_for(stored) && !Encryptor::off().has_key_for(stored));
}

#[test]
fn a_keyed_hash_says_nothing_to_who_has_no_key_not_even_that_two_requests_are_equal() {
    let sealer = sealer(&[NEW]);
    let (one, other) = (id("t", "s", "k"), id("t", "s", "l"));
    let fingerprint = fingerprint(b"1");
    let stored = &sealer.fingerprints(&one, &fingerprint)[0];
    assert_ne!(stored, &sealer.fingerprints(&other, &fingerprint)[0]);
    let plain = &fingerprint.as_bytes()[1..];
    assert!(!stored.windows(plain.len()).any(|window| window == plain));
    let denied = response(b"denied");
    assert_ne!(
        sealer.digests(&one, Some(&denied))[0],
        sealer.digests(&other, Some(&denied))[0]
    );
}

/// The functions in the database have no key, and store what they complete a claim with under the digest without one.
#[test]
fn a_digest_without_a_key_is_always_one_of_those_that_are_compared() {
    let id = id("t", "s", "k");
    for response in [None, Some(response(b""))] {
        let plain = ResponseDigest::of(response.as_ref()).as_bytes().to_vec();
        let digests = sealer(&[NEW]).digests(&id, response.as_ref());
        assert!(digests[0] != plain && digests.contains(&plain));
    }
}

/// printf '%s\0%s\0%s' default payments order-1001 | sha256sum | cut -c 1-16
#[test]
fn names_in_the_log_are_hashed_and_with_a_key_where_there_is_one() {
    let name = ["default", "payments", "order-1001"];
    let plain = "fad0165191c5a664";
    assert_eq!(Encryptor::off().log_hash(&name), plain);
    assert_eq!(Encryptor::off().all_log_hashes(&name), [plain]);
    // Computed apart from this code, with Python's hmac.
    let keyed = "0e4306b321b02f8f";
    let sealer = sealer(&[NEW, OLD]);
    assert_eq!(sealer.log_hash(&name), keyed);
    let ever = sealer.all_log_hashes(&name);
    assert_eq!((ever.len(), &*ever[0], &*ever[2]), (3, keyed, plain));
}

#[test]
fn no_key_is_in_what_can_be_printed() {
    let printed = format!("{:?}", sealer(&[NEW, OLD]));
    assert_eq!(printed, "Sealer { keys: [new, old], seals: true }");
}
