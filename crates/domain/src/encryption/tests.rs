use super::super::fingerprint::Content;
use super::super::name::{IdempotencyKey, Operation, Scope, Tenant};
use super::*;

const OLD: &str = "old q83vASNFZ4mrze8BI0VniavN7wEjRWeJq83vASNFZ4k=";
const NEW: &str = "new AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn encryptor(lines: &[&str]) -> Encryptor {
    Encryptor::with_keys(&lines.join("\n")).expect("valid key file")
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
fn envelope_is_bound_to_claim_and_part() {
    let encryptor = encryptor(&[NEW]);
    let own = id("t", "s", "k");
    let envelope = encryptor.seal(&own, Part::Checkpoint, b"step 3 of 5");
    assert!(!envelope.windows(4).any(|window| window == b"step"));
    let opened = encryptor.open(&own, Part::Checkpoint, &envelope);
    assert_eq!(opened.expect("decrypts"), b"step 3 of 5");

    for other in [
        id("u", "s", "k"),
        id("t", "u", "k"),
        id("t", "s", "u"),
        id("t", "sk", "k"),
    ] {
        let opened = encryptor.open(&other, Part::Checkpoint, &envelope);
        assert!(matches!(opened, Err(Failure::Defect(_))), "{other:?}");
    }
    let opened = encryptor.open(&own, Part::Response, &envelope);
    assert!(matches!(opened, Err(Failure::Defect(_))));
    assert_ne!(
        encryptor.seal(&own, Part::Checkpoint, b"step 3 of 5"),
        envelope
    );
}

#[test]
fn corrupt_envelope_is_rejected() {
    let encryptor = encryptor(&[NEW]);
    let id = id("t", "s", "k");
    let envelope = encryptor.seal(&id, Part::Response, b"x");
    for index in 0..envelope.len() {
        let mut tampered = envelope.clone();
        // In the first byte, this produces an unknown format.
        tampered[index] ^= 0x80;
        let opened = encryptor.open(&id, Part::Response, &tampered);
        assert!(opened.is_err(), "byte {index}");
    }
    for length in 1..envelope.len() {
        let opened = encryptor.open(&id, Part::Response, &envelope[..length]);
        assert!(opened.is_err(), "length {length}");
    }
}

#[test]
fn operator_sees_the_inner_bytes() {
    let id = id("t", "s", "k");
    for encryptor in [Encryptor::off(), encryptor(&[NEW])] {
        for bytes in [&b""[..], b"a", b"step 3 of 5"] {
            let envelope = encryptor.seal(&id, Part::Checkpoint, bytes);
            let first = envelope.first().copied().unwrap_or(0);
            let within = plaintext_len(envelope.len() as i64, first);
            assert_eq!(within, bytes.len() as i64, "{encryptor:?}");
        }
    }
}

#[test]
fn old_key_decrypts_and_missing_key_fails() {
    let id = id("t", "s", "k");
    let envelope = encryptor(&[OLD]).seal_response(&id, &response(b"x"));
    let envelope = envelope.expect("encrypts");
    let open = |encryptor: &Encryptor| encryptor.open_response(&id, &envelope);
    for has_it in [encryptor(&[NEW, OLD]), encryptor(&["plain", OLD])] {
        assert_eq!(open(&has_it).expect("decrypts"), response(b"x"));
    }
    // A new secret under the same id is a different key.
    let exchanged = NEW.replace("new", "old");
    for lacks_it in [
        encryptor(&[NEW]),
        encryptor(&[&exchanged]),
        Encryptor::off(),
    ] {
        assert!(matches!(open(&lacks_it), Err(Failure::SealingKeyGone)));
    }
}

#[test]
fn unencrypted_data_stays_readable() {
    let id = id("t", "s", "k");
    let envelope = Encryptor::off().seal(&id, Part::Checkpoint, b"x");
    let opened = encryptor(&[NEW]).open(&id, Part::Checkpoint, &envelope);
    assert_eq!(opened.expect("decrypts"), b"x");
}

#[test]
fn hashes_match_under_old_keys() {
    let id = id("t", "s", "k");
    let ages = [
        Encryptor::off(),
        encryptor(&["plain", OLD]),
        encryptor(&[OLD]),
        encryptor(&[OLD, NEW]),
        encryptor(&[NEW, OLD]),
        encryptor(&["plain", NEW, OLD]),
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
    let stored = &encryptor(&[OLD]).fingerprints(&id, &fingerprint(b"1"))[0];
    assert!(!encryptor(&[NEW]).has_key_for(stored) && !Encryptor::off().has_key_for(stored));
}

#[test]
fn keyed_hash_hides_equal_requests() {
    let encryptor = encryptor(&[NEW]);
    let (one, other) = (id("t", "s", "k"), id("t", "s", "l"));
    let fingerprint = fingerprint(b"1");
    let stored = &encryptor.fingerprints(&one, &fingerprint)[0];
    assert_ne!(stored, &encryptor.fingerprints(&other, &fingerprint)[0]);
    let plain = &fingerprint.as_bytes()[1..];
    assert!(!stored.windows(plain.len()).any(|window| window == plain));
    let denied = response(b"denied");
    assert_ne!(
        encryptor.digests(&one, Some(&denied))[0],
        encryptor.digests(&other, Some(&denied))[0]
    );
}

/// The SQL functions have no key, so they complete claims with the unkeyed digest.
#[test]
fn unkeyed_digest_is_always_compared() {
    let id = id("t", "s", "k");
    for response in [None, Some(response(b""))] {
        let plain = ResponseDigest::of(response.as_ref()).as_bytes().to_vec();
        let digests = encryptor(&[NEW]).digests(&id, response.as_ref());
        assert!(digests[0] != plain && digests.contains(&plain));
    }
}

/// printf '%s\0%s\0%s' default payments order-1001 | sha256sum | cut -c 1-16
#[test]
fn logged_names_are_hashed() {
    let name = ["default", "payments", "order-1001"];
    let plain = "fad0165191c5a664";
    assert_eq!(Encryptor::off().log_hash(&name), plain);
    assert_eq!(Encryptor::off().all_log_hashes(&name), [plain]);
    // Computed independently with Python's hmac.
    let keyed = "0e4306b321b02f8f";
    let encryptor = encryptor(&[NEW, OLD]);
    assert_eq!(encryptor.log_hash(&name), keyed);
    let ever = encryptor.all_log_hashes(&name);
    assert_eq!((ever.len(), &*ever[0], &*ever[2]), (3, keyed, plain));
}

#[test]
fn no_key_is_in_what_can_be_printed() {
    let printed = format!("{:?}", encryptor(&[NEW, OLD]));
    assert_eq!(printed, "Encryptor { keys: [new, old], enabled: true }");
}

#[test]
fn compresses_only_if_it_pays() {
    let (id, writer) = (id("t", "s", "k"), Encryptor::off().with_compression(true));
    let random = Vec::from_iter((0..4096).map(|_| rand::random()));
    for (body, pays) in [
        (vec![0; 1000], false),
        (vec![0; 1025], true),
        (random, false),
    ] {
        let envelope = writer.seal_response(&id, &response(&body)).unwrap();
        assert_eq!(envelope.starts_with(COMPRESSED), pays);
        let opened = Encryptor::off().open_response(&id, &envelope);
        assert_eq!(opened.unwrap(), response(&body));
    }
}

#[test]
fn bad_compressed_response_is_lost() {
    let (own, other, keyed) = (id("t", "s", "k"), id("t", "s", "u"), encryptor(&[NEW]));
    let packed = compress(&postcard::to_vec(&response(&[0; 2000])).unwrap()).unwrap();
    let with_length = |length: u32| [&[PLAIN][..], &length.to_be_bytes(), &packed[4..]].concat();
    let open = |inner: &[u8]| keyed.open_response(&own, &[COMPRESSED, inner].concat());
    let valid = with_length(2005);
    assert!(open(&valid).is_ok());
    let mut bad = Vec::from([0, 2004, 2006, u32::MAX].map(with_length));
    bad.extend((0..valid.len()).map(|length| valid[..length].to_vec()));
    bad.push([&valid[..valid.len() - 4], b"csum"].concat());
    bad.push(keyed.seal_as(&other, COMPRESSED_PART, &packed));
    bad.push(keyed.seal(&own, Part::Response, &packed));
    for inner in bad {
        assert!(matches!(open(&inner), Err(Failure::ResponseLost)));
    }
    let unknown_key = encryptor(&[OLD]).seal_as(&own, COMPRESSED_PART, &packed);
    assert!(matches!(open(&unknown_key), Err(Failure::SealingKeyGone)));
}
