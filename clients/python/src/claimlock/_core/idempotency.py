"""Results in the one-call form: what is stored of them, what is made of a replay, and what is raised for all else."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Generic, Protocol, TypeVar

from .. import outcome
from .._values import fingerprint, results
from ..errors import CallFailed, InFlight, LeaseLost, Mismatch, NotStored, ResponseGone, Uncertain
from ..request import Effect, Request, Response
from .client import Core
from .handles import ClaimCore, Grip
from .loss import lease_lost

T = TypeVar("T")


async def begin(core: Core, requests: Sequence[Request], legacy: Request | None) -> outcome.Attempt[Grip[ClaimCore]]:
    """Claims a key with the first of several equivalent fingerprints that matches.

    ``legacy`` has the weaker fingerprint that version 0.1.0 computed. It finds existing keys, but never starts one.
    """
    for request in requests:
        attempt = await core.begin(request)
        if not isinstance(attempt, outcome.Mismatch):
            return attempt
    if legacy is None or legacy in requests:
        return attempt
    attempt = await core.begin(legacy)
    if isinstance(attempt, outcome.Claimed) and not (attempt.claim.held.taken_over or attempt.claim.held.checkpoint):
        await attempt.claim.held.abandon(Effect.NONE, "claiming again with the full fingerprint")
        return await begin(core, requests, None)
    return attempt


class Result(Generic[T]):
    """What work returned, and what is stored of it."""

    def __init__(self, value: T, store_as: Callable[[T], object] | None, *, exact_types: bool) -> None:
        stored = value if store_as is None else store_as(value)
        # Callers of client.idempotent, and restore functions, rely on getting the JSON form of what has one.
        prefer_json = store_as is not None or (not exact_types and isinstance(stored, dict | list))
        if isinstance(stored, Response):
            self.response = stored
        elif prefer_json and (body := fingerprint.plain_json(stored)):
            self.response = Response(0, (results.JSON_HEADER,), body)
        else:
            self.response = results.encode(stored)
        # The first caller gets what a replay will return.
        is_unchanged = store_as is not None or isinstance(stored, Response) or results.has_types(self.response)
        self._value: Any = value if is_unchanged else results.decode(self.response)

    def done(self) -> outcome.Done[T]:
        return outcome.Done(self._value, replayed=False, response=self.response)


def replayed(attempt: outcome.Attempt[Any], request: Request, restore: Callable[[Any], T] | None) -> outcome.Done[T]:
    """The result of an earlier call, where there is one."""
    key = request.key
    if isinstance(attempt, outcome.Replay):
        if attempt.response is None:
            raise ResponseGone(f"{key!r} is done, but no result of it is kept: look at what the work changed")
        stored = results.decode(attempt.response)
        return outcome.Done(restore(stored) if restore else stored, replayed=True, response=attempt.response)
    if isinstance(attempt, outcome.InFlight):
        by = f" by {attempt.holder}" if attempt.holder else ""
        raise InFlight(
            f"{key!r} is being done{by}: ask again in {attempt.retry_after:.3g} s, or wait for it (wait=)",
            retry_after=attempt.retry_after,
            lease_left=attempt.lease_left,
            holder=attempt.holder,
        )
    if isinstance(attempt, outcome.Mismatch):
        raise Mismatch(
            f"{key!r} was used for another request ({attempt.operation!r}): use a new key for a new request",
            operation=attempt.operation,
        )
    if isinstance(attempt, outcome.Uncertain):
        raise Uncertain(
            f"{key!r} may or may not have been done, as its holder fell silent: an operator has to resolve it",
            holder=attempt.holder,
        )
    assert isinstance(attempt, outcome.Lost), "what is claimed is not replayed"
    raise lease_lost(f"the claim of {key!r}", attempt.loss)


class _Claim(Protocol):
    @property
    def key(self) -> str: ...

    def leave(self) -> None: ...


@contextmanager
def storing(claim: _Claim, response: Response | None) -> Iterator[None]:
    """The work is done: what goes wrong from now on must not have it done again."""
    try:
        yield
    except LeaseLost as lost:
        raise LeaseLost(
            f"{claim.key!r} is done, but its claim was lost meanwhile, so that it may have been done twice: {lost}",
            loss=lost.loss,
            response=response,
        ) from lost
    except CallFailed as failed:
        claim.leave()
        raise NotStored(
            f"{claim.key!r} is done, but its result is not stored, so do not simply do it again: {failed}",
            response=response,
            reason=failed.reason,
            retry_after=failed.retry_after,
        ) from failed
