"""Reads the Rust client's outcomes. A refusal or a failure is a tuple that starts with its name."""

from datetime import UTC, datetime, timedelta
from typing import Any

from .. import outcome
from ..errors import LeaseLost, LockHeld, LockHolder, Loss, LossReason
from ..request import LockMode, Response
from . import failure

type Reply = tuple[Any, ...]

CLOSED = Loss(LossReason.RELEASED, "the client was closed")
COMPLETED_BY_HOLDER = Loss(LossReason.COMPLETED, "its holder has already completed it")
_EPOCH = datetime.fromtimestamp(0, UTC)


def raise_if_failed(reply: Reply) -> None:
    match reply:
        case ("failed", *details):
            raise failure.failure(*details)
        case ("interrupted", why):
            raise failure.interrupted(why)
        case ("bad_argument", message):
            raise ValueError(message)


def loss(reply: Reply) -> Loss:
    if reply[0] == "completed_by_holder":
        return COMPLETED_BY_HOLDER
    found = Loss(LossReason(reply[1]), reply[2])
    return CLOSED if found == CLOSED else found


def lease_lost(what: str, loss: Loss) -> LeaseLost:
    return LeaseLost(f"{what} was lost: {loss.detail or loss.reason.value}", loss=loss)


def claim_refusal(reply: Reply) -> outcome.Attempt[Any]:
    match reply:
        case ("in_flight", retry_after, lease_left, attempt, claimed_at, holder):
            return outcome.InFlight(retry_after, lease_left, attempt, _time(claimed_at), holder)
        case ("replay", stored, completed_at, retention_left, attempt):
            response = stored and Response(stored[0], tuple(stored[1]), stored[2])
            return outcome.Replay(response, _time(completed_at), retention_left, attempt)
        case ("mismatch", operation):
            return outcome.Mismatch(operation)
        case ("uncertain", since, attempt, checkpoint, holder):
            return outcome.Uncertain(_time(since), attempt, checkpoint, holder)
    return outcome.Lost(loss(reply))


def lock_refusal(resource: str, reply: Reply) -> LockHeld | LeaseLost:
    if reply[0] != "held":
        return lease_lost(f"the lock on {resource!r}", loss(reply))
    _, listed, queue_length, retry_after = reply
    holders = [
        LockHolder(holder, fencing_token, LockMode.SHARED if is_shared else LockMode.EXCLUSIVE, *times)
        for holder, fencing_token, is_shared, times in listed
    ]
    by = f" by {holders[0].holder}" if holders and holders[0].holder else ""
    return LockHeld(
        f"the lock on {resource!r} is held{by}: increase wait= or retry later",
        resource=resource,
        holders=holders,
        queue_length=queue_length,
        retry_after=retry_after,
    )


def leader(reply: Reply | None) -> outcome.Leader | None:
    return None if reply is None else outcome.Leader(*reply[1:])


def _time(microseconds: int | None) -> datetime | None:
    return None if microseconds is None else _EPOCH + timedelta(microseconds=microseconds)
