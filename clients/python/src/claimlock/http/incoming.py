"""A request in the form that all framework adapters pass to the guard."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .problem import Problem


@dataclass(frozen=True)
class Unreadable:
    """Why a body has no fingerprint."""

    problem: Problem
    detail: str


CUT_OFF = Unreadable(Problem.CUT_OFF, "The request body is incomplete.")
CONSUMED = Unreadable(
    Problem.MISCONFIGURED,
    "the request body was consumed before it could be fingerprinted: read it with request.body (Django) or "
    "request.get_data() (Flask), read it after the idempotency layer, or set the fingerprint option",
)

#: The content fields of a claim, followed by those under which an earlier version may have stored the same body.
type Fingerprints = Sequence[Mapping[str, Any]]


def too_large(limit: int | None) -> Unreadable:
    """The body exceeds ``max_body``."""
    return Unreadable(Problem.BODY_TOO_LARGE, f"The body is larger than {limit} bytes.")


@dataclass
class Incoming[R]:
    """A request on a protected route."""

    request: R
    """The framework's request, for the application's callbacks."""
    operation: str
    header: Callable[[str], Sequence[bytes]]
    """Returns all values of a header."""
    content: Fingerprints | Unreadable = ()
    """Empty until the body is read, which is only necessary if the request has a key."""
    scheme: str = "http"
    target: str = ""
    """``path?query`` as it was sent."""

    def url(self) -> str:
        """The URL as the caller sees it."""
        scheme = b",".join(self.header("X-Forwarded-Proto")).decode("latin-1")
        host = b",".join(self.header("Host")).decode("latin-1")
        return f"{scheme.partition(',')[0] or self.scheme}://{host or 'localhost'}{self.target}"


class Headers(Mapping[str, str]):
    """Case-insensitive request headers. A repeated header has its first value."""

    def __init__(self, raw: Sequence[tuple[bytes, bytes]]) -> None:
        self._values: dict[str, str] = {}
        for name, value in raw:
            self._values.setdefault(name.decode("latin-1").lower(), value.decode("latin-1"))

    def __getitem__(self, name: str) -> str:
        return self._values[name.lower()]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)
