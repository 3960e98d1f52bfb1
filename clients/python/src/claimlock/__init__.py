"""Claimlock client: idempotency keys and distributed locks."""

from __future__ import annotations

from . import outcome
from .aio import AsyncClaim, AsyncClaimlock, AsyncHeldLock, AsyncLockGroup
from .client import Claim, Claimlock, HeldLock, LockGroup
from .errors import (
    BadSettings,
    CallFailed,
    ClaimlockError,
    DeadlineExceeded,
    Defect,
    ErrorKind,
    FieldViolation,
    Forbidden,
    InFlight,
    Invalid,
    LeaseLost,
    LockHeld,
    LockHolder,
    Loss,
    LossReason,
    Mismatch,
    NoEffect,
    NotStored,
    QuotaExceeded,
    ResponseGone,
    ResponseLost,
    SealingKeyGone,
    Unauthenticated,
    Unavailable,
    Uncertain,
    Unimplemented,
    WrongProcess,
)
from .functions import default_async_client, default_client, idempotent, locked
from .outcome import Done, Leader
from .request import Duration, Effect, LockMode, LockRequest, OnLeaseOver, Request, Response
from .settings import Settings
from .signals import AsyncLossSignal, LossSignal

__version__ = "0.4.0"

__all__ = [
    "AsyncClaim",
    "AsyncClaimlock",
    "AsyncHeldLock",
    "AsyncLockGroup",
    "AsyncLossSignal",
    "BadSettings",
    "CallFailed",
    "Claim",
    "Claimlock",
    "ClaimlockError",
    "DeadlineExceeded",
    "Defect",
    "Done",
    "Duration",
    "Effect",
    "ErrorKind",
    "FieldViolation",
    "Forbidden",
    "HeldLock",
    "InFlight",
    "Invalid",
    "Leader",
    "LeaseLost",
    "LockGroup",
    "LockHeld",
    "LockHolder",
    "LockMode",
    "LockRequest",
    "Loss",
    "LossReason",
    "LossSignal",
    "Mismatch",
    "NoEffect",
    "NotStored",
    "OnLeaseOver",
    "QuotaExceeded",
    "Request",
    "Response",
    "ResponseGone",
    "ResponseLost",
    "SealingKeyGone",
    "Settings",
    "Unauthenticated",
    "Unavailable",
    "Uncertain",
    "Unimplemented",
    "WrongProcess",
    "default_async_client",
    "default_client",
    "idempotent",
    "locked",
    "outcome",
]
