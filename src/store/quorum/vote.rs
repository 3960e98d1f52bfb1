//! A member's reply to a lock script, as `lua/shared/quorum_record.lua` packs it.

use crate::store::reply::{Reply, internal_error};
use claimlock_domain::failure::Failure;
use claimlock_domain::lease::LossReason;
use claimlock_domain::lock::{HolderInfo, LockMode};
use std::ffi::CStr;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Accepted,
    Holding,
    Blocked,
    Contended,
    Freed,
    TooLong,
    InUse,
    Denied(LossReason),
}

#[derive(Debug)]
pub(super) struct Vote {
    pub(super) member: usize,
    /// False during quarantine.
    pub(super) counts: bool,
    pub(super) kind: Kind,
    /// Its meaning depends on the script.
    pub(super) value: i64,
    pub(super) queue_length: u32,
    /// The ticket of the token's earlier request, which this one resumes.
    pub(super) earlier_ticket: Option<i64>,
    /// The member's latest grant of the lock, even if it has ended.
    pub(super) grant: Option<Grant>,
}

/// Durations are relative to the reply, so that they are meaningful on another member.
#[derive(Clone, Debug)]
pub(super) struct Grant {
    pub(super) token: String,
    /// Set if it was released or forced.
    pub(super) end: Option<LossReason>,
    pub(super) fence: i64,
    pub(super) holder: String,
    pub(super) lease: Duration,
    pub(super) lease_left: Duration,
    pub(super) held_for: Duration,
    pub(super) hold_left: Duration,
    pub(super) delay: Duration,
    /// How long it keeps the lock taken.
    pub(super) blocks_for: Duration,
}

impl Vote {
    pub(super) fn parse(member: usize, mut reply: Reply) -> Result<Self, Failure> {
        let kind = match reply.kind.as_str() {
            "accepted" => Kind::Accepted,
            "holding" => Kind::Holding,
            "blocked" => Kind::Blocked,
            "contended" => Kind::Contended,
            "freed" => Kind::Freed,
            "too_long" => Kind::TooLong,
            "in_use" => Kind::InUse,
            word => Kind::Denied(LossReason::parse(word).ok_or_else(|| reply.unexpected_kind())?),
        };
        let bytes = reply.fields().bytes()?;
        let earlier_ticket = reply.trailing_integer()?;
        let mut packed = Packed(&bytes);
        let mut unpack = || {
            Some(Self {
                member,
                kind,
                earlier_ticket,
                counts: packed.number()? == 1,
                value: packed.number()?,
                queue_length: packed.number()?.try_into().ok()?,
                grant: match packed.0 {
                    [] => None,
                    _ => Some(Grant::parse(&reply, &mut packed)?),
                },
            })
        };
        unpack().ok_or_else(|| internal_error("a member returned an invalid vote"))
    }

    /// The member's latest fencing token for the lock, or 0.
    pub(super) fn fence(&self) -> i64 {
        self.grant.as_ref().map_or(0, |grant| grant.fence)
    }

    pub(super) fn holds(&self) -> bool {
        self.kind == Kind::Holding
    }

    /// The grant, if it keeps the lock taken.
    pub(super) fn blocker(&self) -> Option<&Grant> {
        self.grant.as_ref().filter(|g| !g.blocks_for.is_zero())
    }
}

impl Grant {
    fn parse(reply: &Reply, packed: &mut Packed<'_>) -> Option<Self> {
        let (blocks_until, token) = (packed.number()?, packed.terminated()?);
        let (_nonce, _attempt) = (packed.prefixed()?, packed.number()?);
        let (ends_at, fence, state) = (packed.number()?, packed.number()?, packed.terminated()?);
        Some(Self {
            token: token.to_owned(),
            end: LossReason::parse(state),
            fence,
            holder: str::from_utf8(packed.prefixed()?).ok()?.to_owned(),
            lease: packed.duration()?,
            lease_left: reply.left(if state == "HELD" { ends_at } else { 0 }),
            held_for: reply.since(packed.number()?),
            hold_left: reply.left(packed.number()?),
            delay: packed.duration()?,
            blocks_for: reply.wait(blocks_until),
        })
    }

    pub(super) fn info(&self) -> HolderInfo {
        HolderInfo {
            holder: self.holder.clone(),
            fencing_token: self.fence,
            mode: LockMode::Exclusive,
            held_for: self.held_for,
            lease_left: self.lease_left,
        }
    }

    /// The holder, unless its lease has ended.
    pub(super) fn holders(&self) -> Vec<HolderInfo> {
        Vec::from_iter((!self.lease_left.is_zero()).then(|| self.info()))
    }
}

/// A cursor over values that Lua's `struct.pack` wrote. Each method reads the format that it names.
struct Packed<'a>(&'a [u8]);

impl<'a> Packed<'a> {
    /// `d`
    #[expect(
        clippy::cast_possible_truncation,
        reason = "all are whole and below 2^53"
    )]
    fn number(&mut self) -> Option<i64> {
        Some(f64::from_le_bytes(self.0.split_off(..8)?.try_into().ok()?) as i64)
    }

    fn duration(&mut self) -> Option<Duration> {
        Some(Duration::from_micros(self.number()?.try_into().ok()?))
    }

    /// `s`
    fn terminated(&mut self) -> Option<&'a str> {
        let text = CStr::from_bytes_until_nul(self.0).ok()?.to_str().ok()?;
        self.0 = &self.0[text.len() + 1..];
        Some(text)
    }

    /// `Bc0`
    fn prefixed(&mut self) -> Option<&'a [u8]> {
        let length = *self.0.split_off_first()?;
        self.0.split_off(..usize::from(length))
    }
}

/// The most specific reason among the denials. A member that missed an event reports an earlier one.
pub(super) fn loss_reason(votes: &[Vote]) -> Option<LossReason> {
    use LossReason::{Adopted, Forced, LeaseOver, NotFound, Released, TakenOver};
    // A member that lacked an adopted grant takes its release for the first news of it.
    [Forced, Adopted, Released, TakenOver, LeaseOver, NotFound]
        .into_iter()
        .find(|reason| votes.iter().any(|vote| vote.kind == Kind::Denied(*reason)))
}

/// One of the grants, if `majority` of them have the same fencing token.
pub(super) fn agreed<'a>(
    grants: impl Iterator<Item = &'a Grant> + Clone,
    majority: usize,
) -> Option<&'a Grant> {
    let copies = |fence| grants.clone().filter(|other| other.fence == fence).count();
    grants.clone().find(|grant| copies(grant.fence) >= majority)
}

/// The copy to report. Fewer than `majority` members can have missed an acknowledged call, so this
/// is the newest of the `majority` oldest copies.
pub(super) fn current<'a>(
    grants: impl Iterator<Item = &'a Grant>,
    majority: usize,
) -> Option<&'a Grant> {
    let mut grants = Vec::from_iter(grants);
    grants.sort_by_key(|g| (g.fence, g.end.is_some(), g.lease_left, g.blocks_for));
    grants.into_iter().take(majority).next_back()
}

pub(super) fn count(votes: &[Vote], matches: impl Fn(&Vote) -> bool) -> usize {
    votes.iter().filter(|vote| matches(vote)).count()
}
