"""The expected outcomes of a claim request.

>>> match client.begin(request):
...     case outcome.Claimed(claim): ...
...     case outcome.Replay(response): ...
...     case outcome.InFlight(retry_after): ...

``Attempt`` is the union of these outcomes. Each has its name in the ``outcome`` attribute.
"""

from dataclasses import dataclass, field
from datetime import datetime
from typing import ClassVar, Literal

from .errors import Loss
from .request import Response

__all__ = ["Attempt", "Claimed", "Done", "InFlight", "Leader", "Lost", "Mismatch", "Replay", "Uncertain"]


@dataclass(frozen=True)
class Claimed[C]:
    """The claim was granted. Run the work, then complete or abandon the claim."""

    claim: C
    outcome: ClassVar[Literal["claimed"]] = "claimed"


@dataclass(frozen=True)
class InFlight:
    """Another attempt is in progress. HTTP: 409 with Retry-After."""

    retry_after: float
    """The suggested retry delay in seconds."""
    lease_left: float = 0.0
    """Seconds."""
    attempt: int = 0
    claimed_at: datetime | None = None
    holder: str = ""
    outcome: ClassVar[Literal["in_flight"]] = "in_flight"


@dataclass(frozen=True)
class Replay:
    """The claim is already completed. HTTP: the stored response."""

    response: Response | None
    """``None`` if no response was stored or it has expired."""
    completed_at: datetime | None = None
    retention_left: float = 0.0
    """Seconds."""
    attempt: int = 0
    outcome: ClassVar[Literal["replay"]] = "replay"


@dataclass(frozen=True)
class Mismatch:
    """The key was used for a different request. HTTP: 422."""

    operation: str
    """The operation that first used the key."""
    outcome: ClassVar[Literal["mismatch"]] = "mismatch"


@dataclass(frozen=True)
class Uncertain:
    """The outcome of an earlier attempt is unknown, and an operator must resolve it. HTTP: 409."""

    since: datetime | None = None
    """When the holder's lease ended."""
    attempt: int = 0
    checkpoint: bytes = b""
    holder: str = ""
    outcome: ClassVar[Literal["uncertain"]] = "uncertain"


@dataclass(frozen=True)
class Lost:
    """The supplied token is spent. This does not occur with generated tokens."""

    loss: Loss
    outcome: ClassVar[Literal["lost"]] = "lost"


type Attempt[C] = Claimed[C] | InFlight | Replay | Mismatch | Uncertain | Lost


@dataclass(frozen=True)
class Done[T]:
    """The result of work that this call or an earlier one ran."""

    value: T
    """The work's return value, the same on every replay."""
    replayed: bool
    """Whether an earlier call ran the work. HTTP: ``Idempotency-Replayed: true``."""
    response: Response | None = field(repr=False, default=None)
    """The stored form of the value."""


@dataclass(frozen=True)
class Leader:
    """The exclusive holder of a lock. It is a routing hint, not permission to act."""

    holder: str
    fencing_token: int
