"""What the middleware is told: the settings as they are written, and as they are used."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Generic, TypeAlias, TypeVar

from typing_extensions import TypedDict

from ..request import Duration, LeaseOverPolicy, OnLeaseOver, Response
from .events import Hook
from .problem import PROBLEM_BASE, ProblemDetails
from .response import HeaderFilter

R = TypeVar("R")

#: Statuses that are kept: a set of them, or a function that says so of each.
Statuses: TypeAlias = Collection[int] | Callable[[int], bool]

_NOT_STORED = frozenset({408, 409, 425, 429})
_MEBIBYTE = 1024 * 1024


class MiddlewareSettings(TypedDict, Generic[R], total=False):
    """The options of the middleware, of any framework. ``R`` is the framework's request.

    Durations are seconds or timedeltas. Each function may be an async one where the application is asynchronous.
    """

    client: Any
    """The client: an ``AsyncClaimlock`` in an asynchronous application, a ``Claimlock`` elsewhere. By default one that
    is made of the environment with the first request, one per process."""
    scope: Callable[[R], Any]
    """Returns the id of the authenticated user: a string, integer, UUID or ObjectId. Required unless ``shared``."""
    shared: bool
    """True: all callers share one set of keys, so that anybody who sends another's key gets the other's response."""
    on_lease_over: LeaseOverPolicy
    """What becomes of a request whose process fell silent. Must be given."""
    required: bool
    """Whether a request without a key is refused (400). Default True; False passes it on, unprotected."""
    methods: Collection[str]
    """Default POST and PATCH. Others are untouched."""
    header: str
    """Default ``Idempotency-Key``."""
    fingerprint: Callable[[R], Any]
    """The parts of the request by which it is recognised: bytes, or any JSON. Default: its body."""
    operation: Callable[[R], Any]
    """What the key is used for, at most 255 bytes. Default: ``METHOD path?query`` as sent."""
    stored_statuses: Statuses
    """Default: 200 to 499 without 408, 409, 425 and 429. Others are abandoned with effect UNKNOWN. Unless this is
    set, a 401, 429, 307 or 308 frees the key if the handler has not used its claim."""
    response_headers: HeaderFilter
    """Which headers of the response are stored. Default: all but Set-Cookie, Date and those of the connection."""
    retention: Duration
    """How long a key is remembered. Default 24 h."""
    response_retention: Duration
    """How long a response is kept, where that is less. Default: as long as the key."""
    lease: Duration
    """How long the claim stands if this process falls silent. Default 30 s."""
    wait: Duration
    """How long a duplicate waits for the first request before it is answered 409. Default 0; at most 60 s."""
    store_as: Callable[[Response, R], Any]
    """What is stored in place of the response: any JSON, such as the order's number. Goes with ``restore``."""
    restore: Callable[[Any, R], Any]
    """Makes the response anew of what ``store_as`` returned."""
    fail_open: bool
    """True: where the service cannot be asked, requests are passed on unprotected. Default False: 503."""
    max_body: int | None
    """The largest body of a request in bytes; larger ones are answered 413. Default 64 MiB; None: no limit."""
    max_response: int
    """The largest body of a response that is stored, in bytes. Default 1 MiB, the service's own limit."""
    on_claimed: Hook[R]
    on_replayed: Hook[R]
    on_conflict: Hook[R]
    on_mismatch: Hook[R]
    on_lost: Hook[R]
    on_store_error: Hook[R]
    problem_base: str
    """What the type URIs of problems begin with. Default ``https://claimlock.io/problems/``."""
    problem_body: Callable[[ProblemDetails, R], Any]
    """Returns the JSON to send in place of an RFC 9457 problem body."""


def stored_by_default(status: int) -> bool:
    """Whether a response of this status is stored unless the options say otherwise."""
    return 200 <= status < 500 and status not in _NOT_STORED


class BadOptions(ValueError):
    """The settings of the middleware do not fit; the message says which and what to do."""


@dataclass(frozen=True, kw_only=True)
class Options(Generic[R]):
    """The settings as they are used. ``Options.of`` makes them; ``MiddlewareSettings`` explains each."""

    client: Any = None
    scope: Callable[[R], Any] | None = None
    on_lease_over: OnLeaseOver
    required: bool = True
    methods: frozenset[str] = frozenset({"POST", "PATCH"})
    header: str = "Idempotency-Key"
    fingerprint: Callable[[R], Any] | None = None
    operation: Callable[[R], Any] | None = None
    stores: Callable[[int], bool] = stored_by_default
    refusals: frozenset[int] = frozenset({307, 308, 401, 429})
    """Statuses that mean the request was refused before any work."""
    response_headers: HeaderFilter | None = None
    retention: Duration | None = None
    response_retention: Duration | None = None
    lease: Duration | None = None
    wait: Duration = 0.0
    store_as: Callable[[Response, R], Any] | None = None
    restore: Callable[[Any, R], Any] | None = None
    fail_open: bool = False
    max_body: int | None = 64 * _MEBIBYTE
    max_response: int = _MEBIBYTE
    on_claimed: Hook[R] | None = None
    on_replayed: Hook[R] | None = None
    on_conflict: Hook[R] | None = None
    on_mismatch: Hook[R] | None = None
    on_lost: Hook[R] | None = None
    on_store_error: Hook[R] | None = None
    problem_base: str = PROBLEM_BASE
    problem_body: Callable[[ProblemDetails, R], Any] | None = None

    @staticmethod
    def of(settings: MiddlewareSettings[R]) -> Options[R]:
        """Reads the settings. Raises ``BadOptions`` for what is missing, unknown or out of range."""
        given: dict[str, Any] = dict(settings)
        unknown = given.keys() - MiddlewareSettings.__annotations__.keys()
        if unknown:
            raise BadOptions(f"unknown option: {', '.join(sorted(unknown))}")
        _read_scope(given)
        given["on_lease_over"] = lease_over_policy(given.get("on_lease_over"))
        if (given.get("store_as") is None) != (given.get("restore") is None):
            raise BadOptions("store_as and restore go together: what is stored must be made a response again")
        if "methods" in given:
            given["methods"] = _methods(given["methods"])
        if "stored_statuses" in given:
            given["stores"] = _statuses(given.pop("stored_statuses"))
            given["refusals"] = frozenset()
        for name in ("scope", "problem_body"):
            if given.get(name) is not None and not callable(given[name]):
                raise BadOptions(f"{name} must be a function")
        for name in ("retention", "response_retention", "lease"):
            if given.get(name) is not None and _seconds(given[name]) <= 0:
                raise BadOptions(f"{name} must be more than 0 seconds")
        if _seconds(given.get("wait", 0.0)) < 0:
            raise BadOptions("wait must not be less than 0 seconds")
        return Options(**given)


def _read_scope(given: dict[str, Any]) -> None:
    if given.pop("shared", False) == (given.get("scope") is not None):
        raise BadOptions(
            "give scope, a function of the request that says whose key it is (the user, the merchant), "
            "or shared=True where all callers share one set of keys"
        )


def lease_over_policy(value: Any) -> OnLeaseOver:
    """Parses ``on_lease_over``. Raises ``BadOptions``."""
    try:
        return OnLeaseOver(value)
    except ValueError:
        raise BadOptions(
            f"on_lease_over is {value!r}; expected 'take_over' (a retry runs a crashed request again) or "
            "'mark_uncertain' (retries are refused until an operator decides)"
        ) from None


def _methods(value: Any) -> frozenset[str]:
    if isinstance(value, str):
        raise BadOptions("methods is a list of names, such as ['POST']")
    return frozenset(method.upper() for method in value)


def _statuses(value: Statuses) -> Callable[[int], bool]:
    if callable(value):
        return value
    return frozenset(value).__contains__


def _seconds(value: Duration) -> float:
    return value.total_seconds() if isinstance(value, timedelta) else value
