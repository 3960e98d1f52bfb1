"""What is asked to be done once, and its result."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from typing import Literal, TypeAlias

__all__ = ["Duration", "Effect", "LeaseOverPolicy", "LockMode", "LockRequest", "OnLeaseOver", "Request", "Response"]

Duration: TypeAlias = float | timedelta
"""Seconds, or a timedelta."""


class OnLeaseOver(str, enum.Enum):
    """What becomes of a claim whose holder fell silent. Its work may or may not have taken effect."""

    TAKE_OVER = "TAKE_OVER"
    """The next claim gets the work, told that it was taken over."""
    MARK_UNCERTAIN = "MARK_UNCERTAIN"
    """The next claim is told that it is uncertain, until somebody resolves it: for work, such as moving money, that
    must never be repeated on a guess."""

    @classmethod
    def _missing_(cls, value: object) -> OnLeaseOver:
        """Accepts the snake_case, camelCase and kebab-case spellings."""
        name = value.upper().replace("-", "_") if isinstance(value, str) else None
        for policy in cls:
            if name in (policy.value, policy.value.replace("_", "")):
                return policy
        raise ValueError(f"unknown on_lease_over policy {value!r}; expected 'take_over' or 'mark_uncertain'")


LeaseOverPolicy: TypeAlias = (
    OnLeaseOver
    | Literal["take_over", "takeOver", "take-over", "TAKE_OVER"]
    | Literal["mark_uncertain", "markUncertain", "mark-uncertain", "MARK_UNCERTAIN"]
)
"""An :class:`OnLeaseOver` member or its name."""


class Effect(str, enum.Enum):
    """Whether work that failed may have changed anything."""

    NONE = "NONE"
    """It changed nothing: the next claim may do it."""
    UNKNOWN = "UNKNOWN"
    """Nobody knows: as if the lease had ended now, so ``on_lease_over`` decides."""


class LockMode(str, enum.Enum):
    """How a lock is held."""

    EXCLUSIVE = "EXCLUSIVE"
    """One holder, and no shared ones."""
    SHARED = "SHARED"
    """Many shared holders, and no exclusive one."""


@dataclass(frozen=True)
class Request:
    """A request that is to be done once, by its idempotency key.

    At most one of ``json``, ``json_body``, ``body`` and ``fingerprint`` says what was asked for, so that a key that is
    reused for something else is caught. Durations are seconds or timedeltas.
    """

    key: str
    """1 to 255 printable ASCII characters, as the end client sent it."""
    _: KW_ONLY
    scope: str = ""
    """Whose key it is: keys of different scopes never meet. Empty where all callers share one set of keys."""
    operation: str = ""
    """What the key is used for, such as ``POST /v1/charges``; at most 255 bytes of UTF-8."""
    json: object = None
    """What was asked for as a value that ``json.dumps`` takes. ``None`` is not set."""
    json_body: bytes | str | None = None
    """What was asked for as JSON text, as it came: key order and white space do not matter."""
    body: bytes | None = None
    """What was asked for as bytes."""
    fingerprint: bytes | None = None
    """A digest of what was asked for, 1 to 64 bytes, compared as it is."""
    token: str | None = None
    """The token of this execution; a random one unless it is given. It is for one execution alone. A claim that was
    granted to it unheard is not given back, and is there to be asked for again."""
    holder: str | None = None
    """Who is asking, for people to read: a host, a pod. At most 255 bytes."""
    lease: Duration | None = None
    """How long the claim stands if this process falls silent; renewed at each third of it. 30 s unless set."""
    retention: Duration | None = None
    """How long the key is remembered. 24 h unless set."""
    response_retention: Duration | None = None
    """How long the result itself is kept, where that is less than the key. As long as the key unless set."""
    wait: Duration = 0.0
    """How long to wait for a claim in flight to end. No wait unless set."""
    on_lease_over: LeaseOverPolicy = OnLeaseOver.TAKE_OVER
    """What becomes of the claim if its lease ends before it is completed."""
    end_on_close: bool = False
    """Whether the claim's lease ends with the connection to the service, where that breaks before the claim is
    settled: so it passes on soon when this process is killed. A connection may also break under a process that goes
    on."""
    tenant: str = ""
    """The client's own unless set."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "on_lease_over", OnLeaseOver(self.on_lease_over))


@dataclass(frozen=True)
class Response:
    """A result worth replaying to the letter: an HTTP response, or any bytes with status 0."""

    status: int = 0
    headers: Sequence[tuple[str, bytes]] = ()
    """In order; a name may come more than once."""
    body: bytes = b""


@dataclass(frozen=True)
class LockRequest:
    """A lock that is to be acquired. Durations are seconds or timedeltas."""

    resource: str
    """What is locked, 1 to 255 printable ASCII characters."""
    _: KW_ONLY
    token: str | None = None
    """The token of this acquisition; a random one unless it is given. It is for one execution alone."""
    holder: str | None = None
    """Who is asking, for people to read: a host, a pod. At most 255 bytes."""
    lease: Duration | None = None
    """How long the lock stands if this process falls silent; renewed at each third of it. 30 s unless set."""
    mode: LockMode = LockMode.EXCLUSIVE
    max_holders: int = 0
    """With ``SHARED``, how many may hold it at once, which makes it a semaphore. 0 is no limit."""
    hold_at_least: Duration | None = None
    """How long the lock stays taken at least, even if released sooner."""
    lock_delay: Duration | None = None
    """How much longer nobody gets the lock if the lease ends without a release."""
    end_on_close: bool = False
    """Whether the lock ends with the connection to the service, and its ``lock_delay`` begins. Have a ``lock_delay`` of
    five seconds, and as long as it takes to end the work, so that a connection that breaks under a process that goes
    on is told as a loss before others can have the lock."""
    tenant: str = ""
    """The client's own unless set."""
