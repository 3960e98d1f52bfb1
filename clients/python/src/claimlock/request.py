"""Claim requests, lock requests and stored responses."""

import enum
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from typing import Literal

__all__ = ["Duration", "Effect", "LeaseOverPolicy", "LockMode", "LockRequest", "OnLeaseOver", "Request", "Response"]

Duration = float | timedelta
"""Seconds, or a timedelta."""


class OnLeaseOver(str, enum.Enum):
    """The policy for a claim whose lease expires before completion. Its work may have taken effect."""

    TAKE_OVER = "TAKE_OVER"
    """The next attempt is granted the claim, with ``taken_over`` set."""
    MARK_UNCERTAIN = "MARK_UNCERTAIN"
    """Later attempts receive ``Uncertain`` until the claim is resolved. For work that must never run twice."""

    @classmethod
    def _missing_(cls, value: object) -> OnLeaseOver:
        """Accepts the snake_case, camelCase and kebab-case spellings."""
        name = value.upper().replace("-", "_") if isinstance(value, str) else None
        for policy in cls:
            if name in (policy.value, policy.value.replace("_", "")):
                return policy
        raise ValueError(f"unknown on_lease_over policy {value!r}; expected 'take_over' or 'mark_uncertain'")


type LeaseOverPolicy = (
    OnLeaseOver
    | Literal["take_over", "takeOver", "take-over", "TAKE_OVER"]
    | Literal["mark_uncertain", "markUncertain", "mark-uncertain", "MARK_UNCERTAIN"]
)
"""An :class:`OnLeaseOver` member or its name."""


class Effect(str, enum.Enum):
    """Whether work that failed may have changed anything."""

    NONE = "NONE"
    """There were no side effects, so the next attempt may run."""
    UNKNOWN = "UNKNOWN"
    """There may have been side effects. ``on_lease_over`` applies, as if the lease had expired."""


class LockMode(str, enum.Enum):
    """How a lock is held."""

    EXCLUSIVE = "EXCLUSIVE"
    """One holder, and no shared ones."""
    SHARED = "SHARED"
    """Many shared holders, and no exclusive one."""

    @classmethod
    def _missing_(cls, value: object) -> LockMode:
        """Accepts the lowercase spellings."""
        if isinstance(value, str) and value.upper() in cls:
            return cls(value.upper())
        raise ValueError(f"unknown lock mode {value!r}; expected 'exclusive' or 'shared'")


type Mode = LockMode | Literal["exclusive", "shared", "EXCLUSIVE", "SHARED"]
"""A :class:`LockMode` member or its name."""


@dataclass(frozen=True)
class Request:
    """A request to run once per idempotency key.

    Set at most one of ``json``, ``json_body``, ``body`` and ``fingerprint`` to detect reuse of the key with a different
    payload. Durations are seconds or timedeltas.
    """

    key: str
    """1 to 255 printable ASCII characters, as the end client sent it."""
    _: KW_ONLY
    scope: str = ""
    """The key's namespace, such as a user id. Empty if all callers share their keys. ``None`` is refused."""
    operation: str = ""
    """The operation name, such as ``POST /v1/charges``; at most 255 bytes of UTF-8."""
    json: object = None
    """The payload as a value that ``json.dumps`` accepts. ``None`` means unset."""
    json_body: bytes | str | None = None
    """The payload as JSON text. Key order and whitespace are ignored."""
    body: bytes | None = None
    """The payload as bytes."""
    fingerprint: bytes | None = None
    """A digest of the payload, 1 to 64 bytes, compared exactly."""
    token: str | None = None
    """Identifies one execution; random by default. If you supply it, an undelivered grant is not rolled back, and a
    retry with the same token recovers it."""
    holder: str | None = None
    """A human-readable caller name, such as a host or pod. At most 255 bytes. Default ``<hostname> pid <pid>``."""
    lease: Duration | None = None
    """How long the claim stays valid without a renewal. Renewed every third of this duration. Default 30 s."""
    retention: Duration | None = None
    """How long the key is kept. Default 24 h."""
    response_retention: Duration | None = None
    """How long the result is kept, if shorter than ``retention``."""
    wait: Duration = 0.0
    """How long to wait for an attempt that is in progress."""
    on_lease_over: LeaseOverPolicy | None = None
    """Required: the policy if the work fails, or the lease expires before the claim is completed."""
    end_on_close: bool = False
    """Ends the lease when the connection breaks, for fast takeover after a crash. A network failure can also trigger
    this while the process is still running."""
    tenant: str = ""
    """Defaults to the client's tenant."""

    def __post_init__(self) -> None:
        if self.on_lease_over is not None and type(self.on_lease_over) is not OnLeaseOver:
            object.__setattr__(self, "on_lease_over", OnLeaseOver(self.on_lease_over))


@dataclass(frozen=True)
class Response:
    """A result that is replayed verbatim: an HTTP response, or arbitrary bytes with status 0."""

    status: int = 0
    headers: Sequence[tuple[str, bytes]] = ()
    """Ordered. Names may repeat."""
    body: bytes = b""


@dataclass(frozen=True)
class LockRequest:
    """A request to acquire a lock. Durations are seconds or timedeltas."""

    resource: str
    """The lock name: any text without control characters. A non-ASCII or long name is sent as its hash."""
    _: KW_ONLY
    token: str | None = None
    """Identifies one acquisition; random by default. Do not share it between executions."""
    holder: str | None = None
    """A human-readable caller name, such as a host or pod. At most 255 bytes. Default ``<hostname> pid <pid>``."""
    lease: Duration | None = None
    """How long the lock stays valid without a renewal. Default 30 s."""
    mode: Mode = LockMode.EXCLUSIVE
    max_holders: int = 0
    """With ``SHARED``, the maximum number of holders, as in a semaphore. 0 means no limit."""
    hold_at_least: Duration | None = None
    """The minimum time for which the lock stays held, even if it is released sooner."""
    lock_delay: Duration | None = None
    """How long the lock stays unavailable after its lease expires without a release, so that its holder can stop.
    Default 5 s, 10 s with ``end_on_close``, and none for a fixed lease. A lock quorum may reduce the default."""
    end_on_close: bool = False
    """Ends the lease and starts ``lock_delay`` when the connection breaks. The delay must cover five seconds plus the
    time needed to stop the work, so that a disconnected holder stops before the next one starts."""
    tenant: str = ""
    """Defaults to the client's tenant."""
    renew: bool = True
    """Whether the lease is renewed in the background, every third of its duration. ``False`` makes it a fixed lease,
    which needs ``lease`` and excludes ``end_on_close``. Only ``lock.renew()`` extends that, and only ``release()`` or
    the end of a ``with`` block ends it early: it outlives its handle, its client and its process."""
    standby: bool = False
    """Declares that a long wait is normal, so that it does not raise the alert for a stuck holder. The wait of an
    election or of a fixed lease never does."""

    def __post_init__(self) -> None:
        if type(self.mode) is not LockMode:
            object.__setattr__(self, "mode", LockMode(self.mode))
