//! Calls at claimlock itself, past the proxy: as another client of it, as an operator, and as a store that loses things.

use super::case::{
    ClaimLook, DirectClaim, DirectComplete, Named, Outcome, Policy, Resolution, State,
};
use super::failed;
use super::text::Names;
use super::wire::Response;
use crate::failed::{Doing as _, Failed, Result};
use claimlock_client::proto::claim_request::Request as Fingerprint;
use claimlock_client::proto::claim_response::Outcome as Answer;
use claimlock_client::proto::resolve_claim_request::Resolution as Settle;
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

/// What a claim came to.
pub(super) struct Claimed {
    pub(super) outcome: Outcome,
    pub(super) taken_over: Option<bool>,
    pub(super) grant: Option<Grant>,
    pub(super) response: Option<Response>,
}

pub(super) async fn claim(client: &Client, asked: &DirectClaim, names: Names) -> Result<Claimed> {
    let content = asked.content(names)?;
    let is_json = content.is_json();
    let fingerprint = if let Some(form) = asked.form.as_ref().filter(|_| asked.by_parts) {
        Fingerprint::Fingerprint(form.fingerprint().into())
    } else if asked.digest {
        Fingerprint::Fingerprint(Sha256::digest(&content.bytes).to_vec().into())
    } else if is_json {
        Fingerprint::JsonBody(content.bytes.into())
    } else {
        Fingerprint::Body(content.bytes.into())
    };
    let mut message = proto::ClaimRequest {
        scope: names.fill(&asked.user)?,
        key: names.own(&asked.key)?,
        operation: names.fill(&asked.operation)?,
        request: Some(fingerprint),
        claim_token: claimlock_client::new_token(),
        holder: "conformance".to_owned(),
        lease: asked.lease.map(|lease| wire(lease.0)),
        ..Default::default()
    };
    message.set_on_lease_over(match asked.on_lease_over {
        Some(Policy::MarkUncertain) => LeaseOverPolicy::MarkUncertain,
        None => LeaseOverPolicy::TakeOver,
    });
    let answer = client.claim(message.clone()).await.map_err(Failed::new)?;
    let mut claimed = Claimed {
        outcome: Outcome::Lost,
        taken_over: None,
        grant: None,
        response: None,
    };
    claimed.outcome = match answer
        .outcome
        .ok_or_else(|| failed!("an outcome that nobody knows"))?
    {
        Answer::Claimed(granted) => {
            claimed.taken_over = Some(granted.taken_over);
            claimed.grant = Some(Grant {
                claim: message,
                receipt: granted.receipt.into(),
            });
            Outcome::Claimed
        }
        Answer::Replay(replay) => {
            claimed.response = replay.response.map(stored);
            Outcome::Replay
        }
        Answer::InFlight(_) => Outcome::InFlight,
        Answer::Mismatch(_) => Outcome::Mismatch,
        Answer::Uncertain(_) => Outcome::Uncertain,
        Answer::Lost(_) => Outcome::Lost,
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

pub(super) async fn complete(client: &Client, grant: &Grant, asked: &DirectComplete) -> Result<()> {
    use proto::complete_response::Outcome;
    let response = asked
        .status
        .map(|status| to_store(status, &asked.headers, &asked.text));
    let message = proto::CompleteRequest {
        tenant: String::new(),
        scope: grant.claim.scope.clone(),
        key: grant.claim.key.clone(),
        claim_token: grant.claim.claim_token.clone(),
        response,
        retention: None,
        response_retention: asked.response_retention.map(|retention| wire(retention.0)),
        receipt: grant.receipt.clone().into(),
    };
    match client.complete(message).await {
        Ok(answer) => match answer.outcome {
            Some(Outcome::Completed(_)) => Ok(()),
            other => Err(failed!("it was not completed: {other:?}")),
        },
        Err(failure) => Err(Failed::new(failure)),
    }
}

/// What the service tells of a claim; none where it does not know it.
pub(super) async fn look_at(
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
        Ok(answer) => Ok(answer.claim),
        Err(failure) => Err(Failed::new(failure)),
    }
}

impl ClaimLook {
    /// Fails with what is not so.
    pub(super) async fn check(&self, client: &Client, names: Names) -> Result<()> {
        let claim = look_at(client, &self.user, &self.key, names).await?;
        let state = claim.as_ref().map_or(State::Absent, state_of);
        let claim = claim.unwrap_or_default();
        let is = |what: &str, so: bool, is: String| {
            if so {
                return Ok(());
            }
            Err(failed!("the claim's {what} is {is}"))
        };
        let wanted = self.state.unwrap_or(state);
        is(
            "state",
            state == wanted,
            format!("{state:?}, not {wanted:?}"),
        )?;
        if let Some(operation) = &self.operation {
            let operation = names.fill(operation)?;
            let shown = format!("{:?}, not {operation:?}", claim.operation);
            is("operation", claim.operation == operation, shown)?;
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
        for (what, wanted, here) in numbers {
            let wanted = wanted.unwrap_or(here);
            is(what, here == wanted, format!("{here}, not {wanted}"))?;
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

/// Settles the claim `k` of nobody in particular, as an operator would who has looked at it.
pub(super) async fn resolve(client: &Client, asked: &Resolution, names: Names) -> Result<()> {
    let Named { user, key } = Named::default();
    let claim = look_at(client, &user, &key, names)
        .await?
        .ok_or_else(|| failed!("nothing is known of the claim"))?;
    let settle = match asked {
        Resolution::Forget => Settle::Forget(proto::Forget {}),
        Resolution::EraseResponse => Settle::EraseResponse(proto::EraseResponse {}),
        Resolution::Complete(settled) => {
            Settle::Complete(to_store(settled.status, &settled.headers, &settled.text))
        }
    };
    let message = proto::ResolveClaimRequest {
        tenant: String::new(),
        scope: claim.scope,
        key: claim.key,
        fencing_token: claim.fencing_token,
        reason: "the case says so".to_owned(),
        resolution: Some(settle),
    };
    match client.resolve_claim(message).await {
        Ok(answer) if answer.resolved => Ok(()),
        Ok(_) => Err(failed!("the service left the claim alone")),
        Err(failure) => Err(Failed::new(failure)),
    }
}

/// Removes a stored response from the Redis in this folder, as an eviction would. Only the names of cases are looked
/// for, which stand for themselves in its keys.
pub(super) async fn lose_response(data_dir: &Path, named: &Named, names: Names) -> Result<()> {
    let (user, key) = (names.fill(&named.user)?, names.own(&named.key)?);
    let key = format!("cl:c:{{default/{user}/{key}}}:r");
    let mut stream = UnixStream::connect(data_dir.join("redis.sock"))
        .await
        .doing("the store")?;
    let command = format!("*2\r\n$3\r\nDEL\r\n${}\r\n{key}\r\n", key.len());
    stream
        .write_all(command.as_bytes())
        .await
        .doing("the store")?;
    let mut answer = String::new();
    BufReader::new(stream)
        .read_line(&mut answer)
        .await
        .doing("the store")?;
    if answer.trim_end() == ":1" {
        return Ok(());
    }
    Err(failed!("{key} was not there to be lost: {answer:?}"))
}
