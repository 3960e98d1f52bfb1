"""Reads Django requests."""

from typing import Any

from django.http import HttpRequest

from .fingerprint import fingerprints_of
from .form import MULTIPART, parsed_form_digest
from .incoming import CONSUMED, Fingerprints, Unreadable
from .spool import Spool
from .wsgi_request import raw_target, spool_body


def target(request: HttpRequest) -> str:
    """``path?query`` as it was sent, if the server provides it. Otherwise Django's reconstruction."""
    scope: dict[str, Any] | None = getattr(request, "scope", None)
    if scope is not None and scope.get("raw_path"):
        path = scope["raw_path"].partition(b"?")[0].decode("latin-1")
        query = scope.get("query_string", b"").decode("latin-1")
        return f"{path}?{query}" if query else path
    return raw_target(request.META) or request.get_full_path()


def read_body(request: Any, body: Spool, limit: int | None) -> Fingerprints | Unreadable:
    """Fingerprints the body and puts it back, so that the view finds it unread.

    ``max_body`` applies here. As with uploads, Django's limit for ``request.body`` does not.
    """
    if hasattr(request, "_body"):
        return fingerprints_of(request.META.get("CONTENT_TYPE", ""), request._body)
    if request._read_started:
        return _parsed_form(request) if request.content_type == MULTIPART else CONSUMED
    content = spool_body(request.META, _chunked_input(request) or request._stream, body, limit)
    if not isinstance(content, Unreadable):
        request.META["CONTENT_LENGTH"] = str(body.size)
        # HttpRequest has no public way to put a body back.
        request._stream = body.file
    return content


def rewind_body(request: Any, body: Spool) -> None:
    """Makes ``request.body`` readable again after a CSRF or permission check has parsed the stream."""
    if request._stream is body.file and not body.file.closed:
        body.rewind()
        request._read_started = False


def _parsed_form(request: Any) -> Fingerprints | Unreadable:
    digest = parsed_form_digest(
        ((name, value) for name, values in request.POST.lists() for value in values),
        ((name, file.name, file.content_type, file) for name, files in request.FILES.lists() for file in files),
    )
    return CONSUMED if digest is None else [{"fingerprint": digest}]


def _chunked_input(request: HttpRequest) -> Any:
    """The WSGI input of a request without Content-Length, otherwise None.

    Django treats such a body as empty, so different requests would share a fingerprint and truncated ones would run.
    """
    if request.META.get("wsgi.input_terminated") and not request.META.get("CONTENT_LENGTH"):
        return request.META["wsgi.input"]
    return None
