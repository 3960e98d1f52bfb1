"""Exceptions and error details.

:meth:`claimlock.Claimlock.begin` returns expected outcomes as values (:mod:`claimlock.outcome`).
:meth:`claimlock.Claimlock.idempotent`, :meth:`claimlock.Claimlock.lock` and the decorators raise an exception for every
outcome other than success.
"""

import enum
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

lazy from .request import LockMode, Response

__all__ = [
    "BadSettings",
    "CallFailed",
    "CallPending",
    "ClaimlockError",
    "DeadlineExceeded",
    "Defect",
    "ErrorKind",
    "FieldViolation",
    "Forbidden",
    "InFlight",
    "Invalid",
    "LeaseLost",
    "LockHeld",
    "LockHolder",
    "Loss",
    "LossReason",
    "Mismatch",
    "NoEffect",
    "NotStored",
    "QuotaExceeded",
    "ResponseGone",
    "ResponseLost",
    "SealingKeyGone",
    "Unauthenticated",
    "Unavailable",
    "Uncertain",
    "Unimplemented",
    "UsageError",
    "WrongProcess",
]

_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")


class ErrorKind(str, enum.Enum):
    """The category of an error."""

    INVALID = "INVALID"
    """The request is malformed or too large (reason ``TOO_LARGE``). The call had no effect."""
    UNAUTHENTICATED = "UNAUTHENTICATED"
    """The credential is missing or invalid. The call had no effect."""
    FORBIDDEN = "FORBIDDEN"
    """The credential lacks permission for this tenant or method. The call had no effect."""
    QUOTA = "QUOTA"
    """A quota is exceeded. The call had no effect."""
    UNAVAILABLE = "UNAVAILABLE"
    """The server or its store was unreachable until the deadline. The call may have taken effect."""
    RESPONSE_LOST = "RESPONSE_LOST"
    """The claim is completed, but the store lost its response before it expired. Retrying does not help."""
    SEALING_KEY_GONE = "SEALING_KEY_GONE"
    """The server lacks the claim's encryption key, so nothing was granted. Restore the key before retrying."""
    DEADLINE_EXCEEDED = "DEADLINE_EXCEEDED"
    """The call timed out. It may have taken effect."""
    UNIMPLEMENTED = "UNIMPLEMENTED"
    """The server is older than this client, or is not a Claimlock server."""
    DEFECT = "DEFECT"
    """An internal error in the server or client. The call may have taken effect."""
    IN_FLIGHT = "IN_FLIGHT"
    """Another attempt is in progress."""
    MISMATCH = "MISMATCH"
    """The key was used for a different request."""
    UNCERTAIN = "UNCERTAIN"
    """The outcome of an earlier attempt is unknown. An operator must resolve the claim."""
    RESPONSE_GONE = "RESPONSE_GONE"
    """The claim is completed, but has no stored result."""
    NOT_STORED = "NOT_STORED"
    """The work is done, but its result could not be stored."""
    LOST = "LOST"
    """The claim or lock is no longer held."""
    HELD = "HELD"
    """The lock is held by another caller."""
    SETTINGS = "SETTINGS"
    """The settings are invalid."""
    PROCESS = "PROCESS"
    """A handle was used outside the process that acquired it."""


class LossReason(str, enum.Enum):
    """Why a claim or lock is no longer held."""

    NOT_FOUND = "NOT_FOUND"
    """The server has no record of the grant: it expired some time ago or never existed."""
    TAKEN_OVER = "TAKEN_OVER"
    """Another holder has acquired it since."""
    RELEASED = "RELEASED"
    """It was released or abandoned with this token."""
    FORCED = "FORCED"
    """An operator revoked it."""
    COMPLETED = "COMPLETED"
    """The claim is completed."""
    LEASE_OVER = "LEASE_OVER"
    """The server reported that the lease expired."""
    ADOPTED = "ADOPTED"
    """The lock's ticket has been adopted."""
    NOT_RENEWED = "NOT_RENEWED"
    """Detected locally: no renewal succeeded before expiry, or the connection of an ``end_on_close`` lease broke."""
    UNKNOWN = "UNKNOWN"
    """A reason that this client does not know."""


@dataclass(frozen=True)
class Loss:
    """Describes the loss of a claim or lock."""

    reason: LossReason
    detail: str = ""
    """A human-readable explanation."""


@dataclass(frozen=True)
class FieldViolation:
    """An invalid request field."""

    field: str
    description: str


@dataclass(frozen=True)
class LockHolder:
    """A current holder of a lock."""

    holder: str
    fencing_token: int
    mode: LockMode
    held_for: float
    """Seconds."""
    lease_left: float
    """Seconds."""


class ClaimlockError(Exception):
    """Base class of the client's errors. :class:`NoEffect` does not derive from it."""

    kind: ErrorKind
    reason: str
    """``google.rpc.ErrorInfo.reason``, such as ``STORE_UNAVAILABLE``. Empty if the server sent none."""
    retry_after: float | None
    """The suggested retry delay in seconds. ``None`` if it is unknown or retrying does not help."""

    def __init__(self, message: str, *, kind: ErrorKind, reason: str = "", retry_after: float | None = None) -> None:
        # Text from other callers or the server, such as a holder's name, must not forge a line in a log.
        super().__init__(_CONTROL_CHARACTER.sub(lambda found: repr(found[0])[1:-1], message))
        self.kind = kind
        self.reason = reason
        self.retry_after = retry_after

    def __reduce__(self) -> tuple[Any, ...]:
        # The default calls __init__ without its keyword arguments.
        return type(self).__new__, (type(self), *self.args), vars(self)


class BadSettings(ClaimlockError, ValueError):
    """The settings are invalid."""

    def __init__(self, message: str) -> None:
        super().__init__(message, kind=ErrorKind.SETTINGS)


class UsageError(ClaimlockError):
    """A required option is missing, a call is unsafe where it was made, or the schema is missing or too old."""

    def __init__(self, message: str) -> None:
        super().__init__(message, kind=ErrorKind.INVALID)


class WrongProcess(ClaimlockError):
    """A handle was used in a forked child. The parent still holds the claim or lock."""

    def __init__(self, message: str) -> None:
        super().__init__(message, kind=ErrorKind.PROCESS)


class CallFailed(ClaimlockError):
    """Base class of RPC failures."""

    code: str
    """The gRPC status, such as ``UNAVAILABLE``."""
    nothing_happened: bool
    """Whether the call is known to have had no effect."""

    def __init__(
        self,
        message: str,
        *,
        kind: ErrorKind,
        code: str = "",
        reason: str = "",
        retry_after: float | None = None,
        nothing_happened: bool = False,
    ) -> None:
        super().__init__(message, kind=kind, reason=reason, retry_after=retry_after)
        self.code = code
        self.nothing_happened = nothing_happened


class Invalid(CallFailed):
    """The request is malformed or too large, and had no effect. Fix it before retrying."""

    violations: Sequence[FieldViolation] = ()
    """The invalid fields, if the server reported them."""


class Unauthenticated(CallFailed):
    """The credential is missing or invalid. The call had no effect."""


class Forbidden(CallFailed):
    """The credential lacks permission for this tenant or method. The call had no effect."""


class QuotaExceeded(CallFailed):
    """A quota is exceeded, or claims are refused after a data loss; see ``reason``. The call had no effect."""


class Unavailable(CallFailed):
    """The server or its store was unreachable despite retries until the deadline. The call may have taken effect."""


class ResponseLost(CallFailed):
    """The claim is completed, but the store lost its response before it expired. Retrying does not help."""


class SealingKeyGone(CallFailed):
    """The server lacks the claim's encryption key, so nothing was granted. Restore the key before retrying."""


class DeadlineExceeded(CallFailed):
    """The call timed out. It may have taken effect."""


class Unimplemented(CallFailed):
    """The server does not implement the method, or is not a Claimlock server."""


class Defect(CallFailed):
    """An internal error, or an unrecognized outcome (never treated as a grant). The call may have taken effect."""


class InFlight(ClaimlockError):
    """Another attempt is in progress. Retry after ``retry_after`` seconds. HTTP: 409 with Retry-After."""

    def __init__(self, message: str, *, retry_after: float, lease_left: float = 0.0, holder: str = "") -> None:
        super().__init__(message, kind=ErrorKind.IN_FLIGHT, retry_after=retry_after)
        self.lease_left = lease_left
        self.holder = holder


class CallPending(InFlight):
    """A call or a resumable function may have had an effect, and has no result yet. Retry with the same key."""

    def __init__(self, message: str, *, retry_after: float, reference: str = "") -> None:
        super().__init__(message, retry_after=retry_after)
        self.reference = reference
        """The call's ID, at the provider and in ``claimlock_pending``, or a function's in ``claimlock_unfinished``."""


class Mismatch(ClaimlockError):
    """The key was used for a different request. HTTP: 422."""

    def __init__(self, message: str, *, operation: str = "") -> None:
        super().__init__(message, kind=ErrorKind.MISMATCH)
        self.operation = operation
        """The operation that first used the key."""


class Uncertain(ClaimlockError):
    """The outcome of an earlier attempt is unknown, and an operator must resolve it. HTTP: 409, no Retry-After."""

    def __init__(self, message: str, *, holder: str = "") -> None:
        super().__init__(message, kind=ErrorKind.UNCERTAIN)
        self.holder = holder


class ResponseGone(ClaimlockError):
    """The claim is completed, but its result was never stored or has expired."""

    def __init__(self, message: str) -> None:
        super().__init__(message, kind=ErrorKind.RESPONSE_GONE)


class NotStored(ClaimlockError):
    """The work ran, but its result could not be stored; see ``__cause__``.

    Do not rerun the work blindly. The client keeps renewing and retrying for ten minutes, or until it is closed. Then
    the lease expires, and ``on_lease_over`` applies.
    """

    def __init__(self, message: str, *, response: Response | None, reason: str = "", retry_after: float | None = None):
        super().__init__(message, kind=ErrorKind.NOT_STORED, reason=reason, retry_after=retry_after)
        self.response = response
        """The result that could not be stored."""


class LeaseLost(ClaimlockError):
    """The claim or lock is no longer held."""

    def __init__(self, message: str, *, loss: Loss, response: Response | None = None) -> None:
        super().__init__(message, kind=ErrorKind.LOST, reason=loss.reason.value)
        self.loss = loss
        self.response = response
        """The unstored result if :meth:`claimlock.Claimlock.idempotent` ran the work, which may then have run twice.
        Otherwise ``None``."""


class LockHeld(ClaimlockError):
    """The lock is still held by another caller after the wait."""

    def __init__(
        self,
        message: str,
        *,
        resource: str = "",
        holders: Sequence[LockHolder] = (),
        queue_length: int = 0,
        retry_after: float | None = None,
    ) -> None:
        super().__init__(message, kind=ErrorKind.HELD, retry_after=retry_after)
        self.resource = resource
        self.holders = tuple(holders)
        self.queue_length = queue_length


class NoEffect(Exception):
    """Raise this from work that failed without side effects, so that the next attempt may run it.

    Example: ``raise NoEffect("card declined") from error``. After any other exception the effect is unknown, and
    ``on_lease_over`` applies. If claims are nested, it frees only the innermost one.
    """
