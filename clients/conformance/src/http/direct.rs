//! Steps that bypass the proxy: another client's claims, an operator's resolutions, and evictions.

use super::case::{
    ClaimKey, DirectClaim, DirectComplete, ExpectedClaim, Outcome, Policy, Resolution, State,
};
use super::failed;
use super::text::Names;
use super::wire::Response;
use crate::failed::{Context as _, Failed, Result};
use claimlock_client::proto::claim_request::Request as Fingerprint;
use claimlock_client::proto::claim_response::Outcome as ClaimOutcome;
use claimlock_client::proto::resolve_claim_request::Resolution as ProtoResolution;
use claimlock_client::proto::{self, ClaimState, LeaseOverPolicy};
use claimlock_client::{Client, wire};
use sha2::{Digest as _, Sha256};
use std::path::Path;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

/// A claim that the runner holds.
#[derive(Debug)]
pub(super) struct Grant {
    claim: proto::ClaimRequest,
    receipt: Vec<u8>,
}

pub(super) struct Claimed {
    pub(super) outcome: Outcome,
    pub(super) taken_over: Option<bool>,
    pub(super) grant: Option<Grant>,
    pub(super) response: Option<Response>,
}

pub(super) async fn claim(client: &Client, spec: &DirectClaim, names: Names) -> Result<Claimed> {
    let content = spec.content(names)?;
    let is_json = content.is_json();
    let fingerprint = if let Some(form) = spec.form.as_ref().filter(|_| spec.by_parts) {
        Fingerprint::Fingerprint(form.fingerprint().into())
    } else if spec.digest {
        Fingerprint::Fingerprint(Sha256::digest(&content.bytes).to_vec().into())
    } else if is_json {
        Fingerprint::JsonBody(content.bytes.into())
    } else {
        Fingerprint::Body(content.bytes.into())
    };
    let mut message = proto::ClaimRequest {
        scope: names.fill(&spec.user)?,
        key: names.own(&spec.key)?,
        operation: names.fill(&spec.operation)?,
        request: Some(fingerprint),
        claim_token: claimlock_client::new_token(),
        holder: "conformance".to_owned(),
        lease: spec.lease.map(|lease| wire(lease.0)),
        ..Default::default()
    };
    message.set_on_lease_over(match spec.on_lease_over {
        Some(Policy::MarkUncertain) => LeaseOverPolicy::MarkUncertain,
        None => LeaseOverPolicy::TakeOver,
    });
    let reply = client.claim(message.clone()).await.map_err(Failed::new)?;
    let mut claimed = Claimed {
        outcome: Outcome::Lost,
        taken_over: None,
        grant: None,
        response: None,
    };
    claimed.outcome = match reply.outcome.ok_or_else(|| failed!("unknown outcome"))? {
        ClaimOutcome::Claimed(granted) => {
            claimed.taken_over = Some(granted.taken_over);
            claimed.grant = Some(Grant {
                claim: message,
                receipt: granted.receipt.into(),
            });
            Outcome::Claimed
        }
        ClaimOutcome::Replay(replay) => {
            claimed.response = replay.response.map(stored);
            Outcome::Replay
        }
        ClaimOutcome::InFlight(_) => Outcome::InFlight,
        ClaimOutcome::Mismatch(_) => Outcome::Mismatch,
        ClaimOutcome::Uncertain(_) => Outcome::Uncertain,
        ClaimOutcome::Lost(_) => Outcome::Lost,
    };
    Ok(claimed)
}

fn stored(response: proto::StoredResponse) -> Response {
    Response {
        status: u16::try_from(response.status).unwrap_or_default(),
        headers: response
            .headers
            .into_iter()
            .map(|header| (header.name, header.value.into()))
            .collect(),
        body: response.body.into(),
    }
}

fn to_store(status: i32, headers: &[(String, String)], text: &str) -> proto::StoredResponse {
    proto::StoredResponse {
        status,
        headers: headers
            .iter()
            .map(|(name, value)| proto::Header {
                name: name.clone(),
                value: value.clone().into(),
            })
            .collect(),
        body: text.to_owned().into(),
    }
}

pub(super) async fn complete(client: &Client, grant: &Grant, spec: &DirectComplete) -> Result<()> {
    use proto::complete_response::Outcome;
    let response = spec
        .status
        .map(|status| to_store(status, &spec.headers, &spec.text));
    let message = proto::CompleteRequest {
        tenant: String::new(),
        scope: grant.claim.scope.clone(),
        key: grant.claim.key.clone(),
        claim_token: grant.claim.claim_token.clone(),
        response,
        retention: None,
        response_retention: spec.response_retention.map(|retention| wire(retention.0)),
        receipt: grant.receipt.clone().into(),
    };
    match client.complete(message).await {
        Ok(reply) => match reply.outcome {
            Some(Outcome::Completed(_)) => Ok(()),
            other => Err(failed!("it was not completed: {other:?}")),
        },
        Err(failure) => Err(Failed::new(failure)),
    }
}

pub(super) async fn get_claim(
    client: &Client,
    user: &str,
    key: &str,
    names: Names,
) -> Result<Option<proto::ClaimInfo>> {
    let message = proto::GetClaimRequest {
        tenant: String::new(),
        scope: names.fill(user)?,
        key: names.own(key)?,
    };
    match client.get_claim(message).await {
        Ok(reply) => Ok(reply.claim),
        Err(failure) => Err(Failed::new(failure)),
    }
}

impl ExpectedClaim {
    pub(super) async fn check(&self, client: &Client, names: Names) -> Result<()> {
        let claim = get_claim(client, &self.user, &self.key, names).await?;
        let state = claim.as_ref().map_or(State::Absent, state_of);
        let claim = claim.unwrap_or_default();
        let ensure = |what: &str, is_ok: bool, detail: String| {
            if is_ok {
                return Ok(());
            }
            Err(failed!("the claim's {what} is {detail}"))
        };
        let expected = self.state.unwrap_or(state);
        ensure(
            "state",
            state == expected,
            format!("{state:?}, not {expected:?}"),
        )?;
        if let Some(operation) = &self.operation {
            let operation = names.fill(operation)?;
            let detail = format!("{:?}, not {operation:?}", claim.operation);
            ensure("operation", claim.operation == operation, detail)?;
        }
        let numbers = [
            ("attempt", self.attempt, claim.attempt),
            (
                "response status",
                self.response_status.map(i64::from),
                i64::from(claim.response_status),
            ),
            ("response's size", self.response_bytes, claim.response_bytes),
        ];
        for (what, expected, actual) in numbers {
            let expected = expected.unwrap_or(actual);
            ensure(
                what,
                actual == expected,
                format!("{actual}, not {expected}"),
            )?;
        }
        Ok(())
    }
}

fn state_of(claim: &proto::ClaimInfo) -> State {
    match claim.state() {
        ClaimState::Unspecified => State::Absent,
        ClaimState::InFlight => State::InFlight,
        ClaimState::LeaseOver => State::LeaseOver,
        ClaimState::Uncertain => State::Uncertain,
        ClaimState::Completed => State::Completed,
        ClaimState::Abandoned => State::Abandoned,
    }
}

/// Resolves the anonymous user's claim `k`.
pub(super) async fn resolve(client: &Client, spec: &Resolution, names: Names) -> Result<()> {
    let ClaimKey { user, key } = ClaimKey::default();
    let claim = get_claim(client, &user, &key, names)
        .await?
        .ok_or_else(|| failed!("the claim does not exist"))?;
    let resolution = match spec {
        Resolution::Forget => ProtoResolution::Forget(proto::Forget {}),
        Resolution::EraseResponse => ProtoResolution::EraseResponse(proto::EraseResponse {}),
        Resolution::Complete(stored) => {
            ProtoResolution::Complete(to_store(stored.status, &stored.headers, &stored.text))
        }
    };
    let message = proto::ResolveClaimRequest {
        tenant: String::new(),
        scope: claim.scope,
        key: claim.key,
        fencing_token: claim.fencing_token,
        reason: "conformance".to_owned(),
        resolution: Some(resolution),
    };
    match client.resolve_claim(message).await {
        Ok(reply) if reply.resolved => Ok(()),
        Ok(_) => Err(failed!("the claim was not resolved")),
        Err(failure) => Err(Failed::new(failure)),
    }
}

/// Deletes a stored response, as an eviction would. The user and key must not need escaping.
pub(super) async fn lose_response(data_dir: &Path, named: &ClaimKey, names: Names) -> Result<()> {
    let (user, key) = (names.fill(&named.user)?, names.own(&named.key)?);
    let key = format!("cl:c:{{default/{user}/{key}}}:r");
    let mut stream = UnixStream::connect(data_dir.join("redis.sock"))
        .await
        .context("cannot reach Redis")?;
    let command = format!("*2\r\n$3\r\nDEL\r\n${}\r\n{key}\r\n", key.len());
    stream
        .write_all(command.as_bytes())
        .await
        .context("cannot reach Redis")?;
    let mut reply = String::new();
    BufReader::new(stream)
        .read_line(&mut reply)
        .await
        .context("cannot reach Redis")?;
    if reply.trim_end() == ":1" {
        return Ok(());
    }
    Err(failed!("{key} did not exist: {reply:?}"))
}
