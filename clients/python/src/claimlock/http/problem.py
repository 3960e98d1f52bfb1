"""The middleware's error responses, as RFC 9457 problem details."""

import json
import math
from enum import Enum
from typing import TypedDict

from ..request import Response
from .response import sized

PROBLEM_BASE = "https://claimlock.io/problems/"


class ProblemDetails(TypedDict):
    """The first argument of the ``problem_body`` option."""

    kind: str
    type: str
    title: str
    status: int
    detail: str


class Problem(Enum):
    """A kind of problem: the last part of its type URI, its status, and its title."""

    KEY_MISSING = ("key-missing", 400, "Idempotency key missing")
    KEY_MALFORMED = ("key-malformed", 400, "Idempotency key malformed")
    BODY_TOO_LARGE = ("body-too-large", 413, "Request body too large")
    CUT_OFF = ("body-cut-off", 400, "Request body incomplete")
    IN_FLIGHT = ("in-flight", 409, "Request in progress")
    MISMATCH = ("mismatch", 422, "Idempotency key used for another request")
    UNCERTAIN = ("uncertain", 409, "Outcome of an earlier request unknown")
    RESPONSE_GONE = ("response-gone", 409, "Response no longer kept")
    LOST = ("lost", 409, "Claim lost")
    NOT_STORED = ("not-stored", 503, "Result not stored yet")
    UNAVAILABLE = ("unavailable", 503, "Idempotency cannot be checked")
    QUOTA = ("quota", 429, "Quota exceeded")
    MISCONFIGURED = ("misconfigured", 500, "Idempotency misconfigured")

    def __init__(self, kind: str, status: int, title: str) -> None:
        self.kind = kind
        self.status = status
        self.title = title

    def response(self, detail: str, *, base: str = PROBLEM_BASE, retry_after: float | None = None) -> Response:
        """Builds the response. ``retry_after`` is rounded up to whole seconds, at least 1."""
        body = {"type": base + self.kind, "title": self.title, "status": self.status, "detail": detail}
        headers = [("Content-Type", b"application/problem+json")]
        if retry_after is not None:
            headers.append(("Retry-After", b"%d" % max(1, math.ceil(retry_after))))
        return sized(Response(self.status, headers, json.dumps(body).encode()))


def with_json_body(problem: Response, body: object) -> Response:
    """Replaces a problem's body with the result of ``problem_body``."""
    if body is None:
        raise TypeError("problem_body returned None")
    headers = [(name, b"application/json" if name == "Content-Type" else value) for name, value in problem.headers]
    return sized(Response(problem.status, headers, json.dumps(body, allow_nan=False, separators=(",", ":")).encode()))
