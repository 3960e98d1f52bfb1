"""Removes the headers that only the first caller may receive from results that are HTTP responses."""

import copy
import sys
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, cast

from ...request import Request, Response

CREDENTIAL_HEADERS = frozenset(
    {"set-cookie", "set-cookie2", "authorization", "authentication-info", "proxy-authentication-info", "x-auth-token"}
)


class UnfilteredRequest(Request):
    """A request of the middleware, which chooses the headers to store and to replay itself."""


def for_storage(request: Request, response: Response | None) -> Response | None:
    """The part of a response that may be stored or replayed under this request."""
    return response if isinstance(request, UnfilteredRequest) else remove(response)


def remove[T](value: T) -> T:
    """Returns a copy of a ``Response`` or a Flask response without its credentials. Other values are unchanged."""
    if isinstance(value, Response):
        headers = _without(value.headers, CREDENTIAL_HEADERS)
        return value if len(headers) == len(value.headers) else replace(value, headers=tuple(headers))
    if _is_werkzeug_response(value):
        response: Any = copy.copy(value)
        response.headers = _from_headers(response.headers, CREDENTIAL_HEADERS)
        return cast(T, response)
    if type(value) is not tuple:
        return value
    items = [remove(item) for item in cast("tuple[Any, ...]", value)]
    if len(items) in (2, 3) and (flask := sys.modules.get("flask")) and flask.has_request_context():
        # Any pair that ends in a dict looks like Flask's (body, headers), and a payment has an "authorization" too.
        is_response = _is_werkzeug_response(items[0]) or (len(items) == 3 and str(items[1])[:3].isdecimal())
        items[-1] = _from_headers(items[-1], CREDENTIAL_HEADERS - (set() if is_response else {"authorization"}))
    return cast(T, tuple(items))


def _is_werkzeug_response(value: object) -> bool:
    return isinstance(value, getattr(sys.modules.get("werkzeug.wrappers"), "Response", ()))


def _from_headers(headers: Any, names: frozenset[str]) -> Any:
    """Filters any of the forms in which Flask accepts headers."""
    if type(headers) is dict:
        return dict(_without(headers.items(), names))
    if type(headers) in (list, tuple, sys.modules["werkzeug.datastructures"].Headers):
        return type(headers)(_without(headers, names))
    return headers


def _without(headers: Iterable[Any], names: frozenset[str]) -> list[Any]:
    def is_named(header: object) -> bool:
        return isinstance(header, tuple | list) and len(header) == 2 and str(header[0]).lower() in names

    return [header for header in headers if not is_named(header)]
