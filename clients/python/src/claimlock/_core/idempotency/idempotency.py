"""Stores and replays results for ``idempotent``, and converts other outcomes to exceptions."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

from ... import outcome
from ..._values import fingerprint, results
from ...errors import CallFailed, InFlight, LeaseLost, Mismatch, NotStored, ResponseGone, Uncertain
from ...request import Effect, Request, Response
from ..client import Core
from ..handles import ClaimCore, HandleRef
from ..replies import lease_lost
from . import credentials


async def begin(
    core: Core, requests: Sequence[Request], legacy: Request | None
) -> outcome.Attempt[HandleRef[ClaimCore]]:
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


class Result[T]:
    """The work's return value and its stored form."""

    def __init__(self, value: T, store_as: Callable[[T], object] | None, *, exact_types: bool) -> None:
        stored = value if store_as is None else store_as(value)
        # Callers of client.idempotent, and restore functions, expect JSON-serializable values in their JSON form.
        prefer_json = store_as is not None or (not exact_types and isinstance(stored, dict | list))
        if isinstance(stored, Response):
            self.response = stored
        elif prefer_json and (body := fingerprint.plain_json(stored)):
            self.response = Response(0, (results.JSON_HEADER,), body)
        else:
            self.response = results.encode(credentials.remove(stored))
        # Apart from credentials, the first caller gets what a replay will return.
        is_unchanged = store_as is not None or isinstance(stored, Response) or results.has_types(self.response)
        self._value: Any = value if is_unchanged else results.decode(self.response)

    def done(self) -> outcome.Done[T]:
        return outcome.Done(self._value, replayed=False, response=self.response)


def replayed[T](attempt: outcome.Attempt[Any], request: Request, restore: Callable[[Any], T] | None) -> outcome.Done[T]:
    """Returns the replayed result, or raises the exception for any other outcome."""
    key = request.key
    if isinstance(attempt, outcome.Replay):
        if attempt.response is None:
            raise ResponseGone(f"{key!r} is completed, but has no stored result: look it up in your own data")
        stored = credentials.remove(results.decode(attempt.response))
        return outcome.Done(restore(stored) if restore else stored, replayed=True, response=attempt.response)
    if isinstance(attempt, outcome.InFlight):
        by = f" by {attempt.holder}" if attempt.holder else ""
        raise InFlight(
            f"{key!r} is being processed{by}: retry in {attempt.retry_after:.3g} s, or set wait=",
            retry_after=attempt.retry_after,
            lease_left=attempt.lease_left,
            holder=attempt.holder,
        )
    if isinstance(attempt, outcome.Mismatch):
        raise Mismatch(
            f"{key!r} was used for a different request ({attempt.operation!r}): use a new key for a new request",
            operation=attempt.operation,
        )
    if isinstance(attempt, outcome.Uncertain):
        raise Uncertain(
            f"the outcome of an earlier attempt at {key!r} is unknown: an operator must resolve the claim",
            holder=attempt.holder,
        )
    assert isinstance(attempt, outcome.Lost), "a granted claim cannot be replayed"
    raise lease_lost(f"the claim of {key!r}", attempt.loss)


class _Claim(Protocol):
    @property
    def key(self) -> str: ...


@contextmanager
def storing(claim: _Claim, response: Response | None) -> Iterator[None]:
    """Converts completion errors to exceptions that say the work ran, so that callers do not repeat it."""
    try:
        yield
    except LeaseLost as lost:
        raise LeaseLost(
            f"the work for {claim.key!r} ran, but its claim was lost, so it may have run twice: {lost}",
            loss=lost.loss,
            response=response,
        ) from lost
    except CallFailed as failed:
        # The end of the claim's block retries in the background.
        raise NotStored(
            f"the work for {claim.key!r} ran, but its result was not stored; a retry may repeat it: {failed}",
            response=response,
            reason=failed.reason,
            retry_after=failed.retry_after,
        ) from failed
