"""Fingerprints a request by its operation and body."""

import hashlib
import json
from collections.abc import Mapping
from typing import Any

from .form import MULTIPART, FormHasher
from .incoming import Fingerprints

_MAX_OPERATION_BYTES = 255
#: Larger bodies are sent to the server as a SHA-256 digest.
MAX_INLINE_BODY = 256 * 1024


def operation_of(method: str, target: str) -> str:
    """Returns ``METHOD path?query``, hashing the target if the result would be too long."""
    operation = f"{method} {target}"
    if len(operation.encode()) <= _MAX_OPERATION_BYTES:
        return operation
    return f"{method} sha256:{hashlib.sha256(target.encode()).hexdigest()}"


def is_json(content_type: str) -> bool:
    """Whether the media type is ``application/json`` or ends in ``+json``."""
    media_type = _media_type(content_type)
    return media_type == "application/json" or media_type.endswith("+json")


def _media_type(content_type: str) -> str:
    return content_type.partition(";")[0].strip().lower()


class Content:
    """Fingerprints a body incrementally, in bounded memory."""

    def __init__(self, content_type: str) -> None:
        self._json = is_json(content_type)
        self._form = FormHasher(content_type) if _media_type(content_type) == MULTIPART else None
        self._held = bytearray()
        self._digest: hashlib._Hash | None = None

    def feed(self, chunk: bytes) -> None:
        """Adds the next chunk."""
        if self._form is not None:
            self._form.feed(chunk)
        if self._digest is None and len(self._held) + len(chunk) <= MAX_INLINE_BODY:
            self._held += chunk
            return
        if self._digest is None:
            self._digest = hashlib.sha256(self._held)
            self._held.clear()
        self._digest.update(chunk)

    def request(self) -> Mapping[str, Any]:
        """The ``claimlock.Request`` field that represents the body so far."""
        if self._digest is not None:
            return {"fingerprint": self._digest.digest()}
        return {"json_body" if self._json else "body": bytes(self._held)}

    def fingerprints(self) -> Fingerprints:
        """A form's digest, if it has one, then the raw body, by which version 0.1.0 compared forms."""
        form = None if self._form is None else self._form.digest()
        return [self.request()] if form is None else [{"fingerprint": form}, self.request()]


def fingerprints_of(content_type: str, body: bytes) -> Fingerprints:
    """Fingerprints a body that is already in memory."""
    content = Content(content_type)
    content.feed(body)
    return content.fingerprints()


def custom_fingerprint(parts: Any) -> Mapping[str, Any]:
    """The ``claimlock.Request`` field for the result of the ``fingerprint`` option: a JSON value or raw bytes."""
    content = Content("" if isinstance(parts, bytes) else "application/json")
    content.feed(parts if isinstance(parts, bytes) else json.dumps(parts).encode())
    return content.request()
