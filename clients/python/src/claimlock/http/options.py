"""Middleware options and their validation."""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, TypedDict

from ..request import Duration, LeaseOverPolicy, OnLeaseOver, Response
from .events import Hook
from .problem import PROBLEM_BASE, ProblemDetails
from .response import HeaderFilter

#: The statuses to store, as a collection or a predicate.
type Statuses = Collection[int] | Callable[[int], bool]

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})
_NOT_STORED = frozenset({408, 409, 425, 429})
_MEBIBYTE = 1024 * 1024


class MiddlewareSettings[R](TypedDict, total=False):
    """Middleware options for all frameworks. ``R`` is the framework's request type.

    Durations are seconds or timedeltas. Callbacks may be async in an asynchronous application.
    """

    client: Any
    """A ``Claimlock`` or ``AsyncClaimlock``. Default: the process-wide client, configured from the environment on the
    first request."""
    scope: Callable[[R], Any]
    """Returns the id of the authenticated user: a string, integer, UUID or ObjectId. Required unless ``shared``."""
    shared: bool
    """If True, all callers share one key namespace: anyone who sends another user's key receives their response."""
    on_lease_over: LeaseOverPolicy
    """The policy for a request whose process stops renewing its claim. Required."""
    required: bool
    """Whether to reject a request without a key (400). Default True. If False, it runs unprotected."""
    methods: Collection[str]
    """The methods to protect. Default: POST, PATCH, and any other write that has a key; on one route, every write.
    A write is any method except GET, HEAD, OPTIONS and TRACE."""
    header: str
    """Default ``Idempotency-Key``."""
    fingerprint: Callable[[R], Any]
    """Returns the bytes or JSON value to compare when a key is reused. Default: the body."""
    operation: Callable[[R], Any]
    """Returns the operation name, at most 255 bytes. Default: ``METHOD path?query`` as sent."""
    stored_statuses: Statuses
    """Default: 200 to 499 without 408, 409, 425 and 429. Others are abandoned with effect UNKNOWN. Unless this is
    set, a 401, 429 or routing redirect frees the key if the handler has not used its claim. Once the handler's own
    body is known to have started, such a 401 or 429 is abandoned with effect UNKNOWN instead."""
    response_headers: HeaderFilter
    """Selects the response headers to store. Default: all except credentials, Date and hop-by-hop headers."""
    retention: Duration
    """How long a key is kept. Default 24 h."""
    response_retention: Duration
    """How long a response is kept, if shorter than ``retention``."""
    lease: Duration
    """How long the claim stays valid without a renewal. Default 30 s."""
    wait: Duration
    """How long a duplicate waits for the first request before receiving a 409. Default 0; at most 60 s."""
    store_as: Callable[[Response, R], Any]
    """Returns a JSON value, such as an order id, to store instead of the response. Requires ``restore``."""
    restore: Callable[[Any, R], Any]
    """Rebuilds the response from the ``store_as`` value."""
    fail_open: bool
    """If True, requests run unprotected while the server is unavailable. Default False: they receive a 503."""
    commits_in_handler: bool
    """For FastAPI: declares that no ``yield`` dependency commits, so the response is stored before background tasks."""
    max_body: int | None
    """Maximum request body size in bytes; larger bodies receive a 413. Default 64 MiB. None disables the limit."""
    max_response: int
    """Maximum size of a stored response body in bytes. Default 1 MiB, the server's default limit."""
    late_response_timeout: Duration
    """How long a handler keeps its lease after a timeout inside the middleware has responded. Default 5 minutes."""
    on_claimed: Hook[R]
    on_replayed: Hook[R]
    on_conflict: Hook[R]
    on_mismatch: Hook[R]
    on_lost: Hook[R]
    on_store_error: Hook[R]
    problem_base: str
    """The prefix of problem type URIs. Default ``https://claimlock.io/problems/``."""
    problem_body: Callable[[ProblemDetails, R], Any]
    """Returns the JSON to send in place of an RFC 9457 problem body."""


def stored_by_default(status: int) -> bool:
    """The default for ``stored_statuses``."""
    return 200 <= status < 500 and status not in _NOT_STORED


class BadOptions(ValueError):
    """The middleware options are invalid."""


@dataclass(frozen=True, kw_only=True)
class Options[R]:
    """Validated options, created by ``Options.of`` and documented in ``MiddlewareSettings``."""

    client: Any = None
    scope: Callable[[R], Any] | None = None
    on_lease_over: OnLeaseOver
    required: bool = True
    methods: frozenset[str] = frozenset({"POST", "PATCH"})
    all_writes: bool = False
    """Whether these are the options of one route, whose mark does not list its methods."""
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
    commits_in_handler: bool = False
    max_body: int | None = 64 * _MEBIBYTE
    max_response: int = _MEBIBYTE
    late_response_timeout: Duration = 300.0
    on_claimed: Hook[R] | None = None
    on_replayed: Hook[R] | None = None
    on_conflict: Hook[R] | None = None
    on_mismatch: Hook[R] | None = None
    on_lost: Hook[R] | None = None
    on_store_error: Hook[R] | None = None
    problem_base: str = PROBLEM_BASE
    problem_body: Callable[[ProblemDetails, R], Any] | None = None

    def protects(self, method: str, *, has_key: bool = False) -> bool:
        """Whether requests with this method are protected, with or without the key's header."""
        any_write = self.all_writes or (has_key and self.methods is Options.methods)
        return method in self.methods or (any_write and method not in SAFE_METHODS)

    @staticmethod
    def of(settings: MiddlewareSettings[R], *, all_writes: bool = False) -> Options[R]:
        """Raises ``BadOptions`` if an option is missing, unknown or out of range."""
        given: dict[str, Any] = dict(settings)
        unknown = given.keys() - MiddlewareSettings.__annotations__.keys()
        if unknown:
            raise BadOptions(f"unknown option: {', '.join(sorted(unknown))}")
        _read_scope(given)
        given["on_lease_over"] = lease_over_policy(given.get("on_lease_over"))
        if (given.get("store_as") is None) != (given.get("restore") is None):
            raise BadOptions("store_as and restore must be set together")
        if "methods" in given:
            given["methods"] = _methods(given["methods"])
        if "stored_statuses" in given:
            given["stores"] = status_filter(given.pop("stored_statuses"))
            given["refusals"] = frozenset()
        for name in ("scope", "problem_body"):
            if given.get(name) is not None and not callable(given[name]):
                raise BadOptions(f"{name} must be a function")
        for name in ("retention", "response_retention", "lease"):
            if given.get(name) is not None and _seconds(given[name]) <= 0:
                raise BadOptions(f"{name} must be more than 0 seconds")
        for name in ("wait", "late_response_timeout"):
            if _seconds(given.get(name, 0.0)) < 0:
                raise BadOptions(f"{name} must not be negative")
        return Options(**given, all_writes=all_writes)


def _read_scope(given: dict[str, Any]) -> None:
    if given.pop("shared", False) == (given.get("scope") is not None):
        raise BadOptions(
            "set exactly one of scope (a function that returns the authenticated user's id) "
            "and shared=True (all callers share their keys)"
        )


def lease_over_policy(value: Any) -> OnLeaseOver:
    """Parses ``on_lease_over``. Raises ``BadOptions``."""
    try:
        return OnLeaseOver(value)
    except ValueError:
        raise BadOptions(
            f"on_lease_over is {value!r}; expected 'take_over' (a retry runs a crashed request again) or "
            "'mark_uncertain' (retries are rejected until an operator resolves the claim)"
        ) from None


def _methods(value: Any) -> frozenset[str]:
    if isinstance(value, str):
        raise BadOptions("methods must be a list of names, such as ['POST']")
    return frozenset(method.upper() for method in value)


def status_filter(value: Statuses) -> Callable[[int], bool]:
    """Parses ``stored_statuses``."""
    if callable(value):
        return value
    return frozenset(value).__contains__


def _seconds(value: Duration) -> float:
    return value.total_seconds() if isinstance(value, timedelta) else value
