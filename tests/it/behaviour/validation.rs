//! An invalid field of a unary request gets INVALID_ARGUMENT, is named in the error, and changes nothing.
//!
//! The RPCs come from `support::calls::rpcs`, and the values of each field from [`fields::cases`].

mod fields;
mod openapi;

use crate::support::calls::{Clients, Rpc, resolve_claim, resolve_inspected, rpcs};
use crate::support::failures::{error_details, invalid};
use crate::support::leases::{hold_claim, hold_lock, long_claim};
use crate::support::reflection::{Value, message, methods};
use crate::support::requests::{complete, millis, share};
use crate::support::{Backend, Fixture, behaviour};
use claimlock_client::proto::*;
use std::collections::BTreeSet;

/// A value of one field, to be appended to an otherwise valid request.
struct Case {
    /// The path of the field, as a BadRequest names it.
    field: String,
    value: Value,
    encoded: Vec<u8>,
    /// The reason of the expected error, if any.
    error: Option<&'static str>,
    combinable: bool,
}

impl Case {
    fn label(&self, rpc: &Rpc) -> String {
        let value = match &self.value {
            Value::Bytes(bytes) => {
                let start = bytes[..bytes.len().min(40)].escape_ascii();
                format!("\"{start}\" ({} bytes)", bytes.len())
            }
            Value::Varint(number) => number.to_string(),
            Value::Repeated(values) => format!("{} values", values.len()),
        };
        format!("{}.{} = {value}", rpc.method, self.field)
    }
}

/// The cases of every field of a message, including nested ones.
fn cases(name: &str, receipt: &[u8]) -> Vec<Case> {
    let (descriptor, mut all) = (message(name).unwrap(), Vec::new());
    for field in &descriptor.field {
        for one in fields::cases(descriptor.name(), field.name(), receipt) {
            let other = one
                .with
                .as_ref()
                .map(|(other, value)| value.encode(name, other));
            all.push(Case {
                field: one.reported_as.unwrap_or(field.name()).to_owned(),
                // One of these is a second member of a oneof, and the other depends on valid fields.
                combinable: other.is_none() && !["extend", "receipt"].contains(&field.name()),
                encoded: [
                    one.value.encode(name, field.name()),
                    other.unwrap_or_default(),
                ]
                .concat(),
                value: one.value,
                error: one.error,
            });
        }
        if message(field.type_name()).is_some() {
            all.extend(
                cases(field.type_name(), receipt)
                    .into_iter()
                    .map(|inner| Case {
                        field: format!("{}.{}", field.name(), inner.field),
                        encoded: Value::Bytes(inner.encoded).encode(name, field.name()),
                        ..inner
                    }),
            );
        }
    }
    all
}

fn set(rpc: &Rpc, field: &str, value: impl Into<Value>) -> Rpc {
    rpc.with(
        &value
            .into()
            .encode(&format!("{}Request", rpc.method), field),
    )
}

/// Points the sample request at a new claim or lock with this name, in a state that it would change.
/// Also returns the claim's receipt.
async fn prepare(f: &Fixture, rpc: &Rpc, name: &str) -> (Rpc, Vec<u8>) {
    let fields = &message(&format!("{}Request", rpc.method)).unwrap().field;
    let has = |field: &str| fields.iter().any(|one| one.name() == field);
    let (mut rpc, mut receipt) = (rpc.clone(), Vec::new());
    if has("resource") {
        rpc = set(&rpc, "resource", name);
        if rpc.method != "AcquireLock" {
            hold_lock(f, name).await;
        }
    } else if has("key") {
        rpc = set(&rpc, "key", name);
        if rpc.method != "Claim" {
            let grant = f.call(long_claim(name, "a")).await.claimed();
            receipt = grant.receipt.to_vec();
            if rpc.method == "ResolveClaim" {
                f.call(complete(name, "a", b"done")).await;
            }
            if has("fencing_token") {
                rpc = set(&rpc, "fencing_token", grant.fencing_token);
            }
        }
    }
    if has("checkpoint") {
        rpc = set(&rpc, "checkpoint", "half");
    }
    (rpc, receipt)
}

#[test]
fn every_rpc_has_a_sample() {
    let samples = rpcs().into_iter().map(|rpc| rpc.method);
    // `keep_alive::messages` and `pipeline::malformed` cover the streams.
    let covered: BTreeSet<_> = samples.chain(["KeepAlive", "Pipeline"]).collect();
    assert_eq!(covered, methods().map(|method| method.name()).collect());
}

#[behaviour(claims)]
async fn invalid_values(f: &mut Fixture) {
    let clients = Clients::of(&f.service).await;
    for rpc in rpcs() {
        let (rpc, receipt) = prepare(f, &rpc, rpc.method).await;
        let before = f.redis.dump().await;
        let (mut combined, mut combined_fields) = (rpc.clone(), BTreeSet::new());
        for case in cases(&format!("{}Request", rpc.method), &receipt) {
            let Some(reason) = case.error else { continue };
            let (request, label) = (rpc.with(&case.encoded), case.label(&rpc));
            let status = request.send(&clients).await.expect_err(&label);
            assert_eq!(
                error_details(&status),
                invalid(reason, &[&case.field]),
                "{label}"
            );
            if let Value::Bytes(bytes) = &case.value
                && let Ok(text) = str::from_utf8(bytes)
            {
                let is_echoed = text.len() > 2 && format!("{status:?}").contains(text);
                assert!(!is_echoed, "{label}: {status:?}");
            }
            let is_element = case.field.contains('[');
            if case.combinable && !is_element && combined_fields.insert(case.field) {
                combined = combined.with(&case.encoded);
            }
        }
        let error = error_details(&combined.send(&clients).await.unwrap_err());
        assert_eq!(BTreeSet::from_iter(error.fields), combined_fields);
        assert_eq!(f.redis.dump().await, before, "{}", rpc.method);

        // The valid request does change something. Two samples have an etag or ID that matches nothing.
        rpc.send(&clients).await.unwrap();
        if !rpc.role.contains("read")
            && !["ResolveInspectedClaim", "AcknowledgeDataLoss"].contains(&rpc.method)
        {
            assert_ne!(f.redis.dump().await, before, "{}", rpc.method);
        }
    }
}

#[behaviour(claims)]
async fn boundary_values(f: &mut Fixture) {
    let clients = Clients::of(&f.service).await;
    for sample in rpcs() {
        let (mut rpc, receipt) = prepare(f, &sample, sample.method).await;
        let cases = cases(&format!("{}Request", rpc.method), &receipt);
        for (n, case) in cases.iter().filter(|case| case.error.is_none()).enumerate() {
            if ["Claim", "AcquireLock"].contains(&rpc.method) {
                rpc = prepare(f, &sample, &format!("new-{n}")).await.0;
            }
            let result = rpc.with(&case.encoded).send(&clients).await;
            assert!(result.is_ok(), "{}: {result:?}", case.label(&rpc));
        }
    }
}

#[tokio::test]
async fn unset_fields() {
    let f = Fixture::start(Backend::Redis).await;
    let clients = Clients::of(&f.service).await;
    let (mut by_token, mut by_etag) = (resolve_claim("k", 1), resolve_inspected("k"));
    (by_token.resolution, by_etag.resolution) = (None, None);
    for result in [clients.call(by_token).await, clients.call(by_etag).await] {
        assert_eq!(
            error_details(&result.unwrap_err()),
            invalid("INVALID_FIELD", &["resolution"])
        );
    }
    hold_claim(&f, "k").await;
    f.call(CompleteRequest {
        response: None,
        ..complete("k", "a", b"")
    })
    .await;
}

#[tokio::test]
async fn invalid_receipt_with_another_invalid_field() {
    let f = Fixture::start(Backend::Redis).await;
    let mut request = complete("k", "a", b"done");
    (request.receipt, request.retention) = (b"never issued"[..].into(), millis(0));
    let expected = invalid("INVALID_FIELD", &["retention", "receipt"]);
    assert_eq!(f.error(request).await, expected);
}

#[behaviour(locks)]
async fn retry_in_another_mode(f: &mut Fixture) {
    hold_lock(f, "r").await;
    f.sync_members().await;
    let before = f.dump_locks().await;
    let error = f.error(share("r", "a", 0)).await;
    assert_eq!(error, invalid("INVALID_FIELD", &["mode"]));
    assert_eq!(f.dump_locks().await, before);
}
