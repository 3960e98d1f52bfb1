"""Reads the idempotency key out of a header."""

from __future__ import annotations

import re
from collections.abc import Sequence

import http_sf

_LONGEST = 255
# Printable ASCII without space, quote, comma, semicolon and backslash: what can be told from a structured field.
_BARE = re.compile(r"[!#-+\--:<-\[\]-~]{1,255}")


class MalformedKey(ValueError):
    """The header holds no key; the message says why, and is safe to send to the client."""


def parse_key(values: Sequence[bytes]) -> str | None:
    """The key of a request that sent the header with these values: None if it sent none.

    A key is a string of RFC 8941 (``"abc"``, its parameters ignored) or bare (``abc``); both are the same key.
    Raises ``MalformedKey`` for what is neither, for an empty or overlong key and for more than one header.
    """
    if not values:
        return None
    if len(values) > 1:
        raise MalformedKey("the header was sent more than once")
    value = values[0].strip(b" \t")
    key = _quoted(value) if value.startswith(b'"') else _bare(value)
    if not key:
        raise MalformedKey("the key is empty")
    if len(key) > _LONGEST:
        raise MalformedKey(f"the key is longer than {_LONGEST} characters")
    return key


def _quoted(value: bytes) -> str:
    try:
        item = http_sf.parse(value, tltype="item")
    except http_sf.StructuredFieldError as error:
        raise MalformedKey("the key is not a valid RFC 8941 string") from error
    content = item[0] if isinstance(item, tuple) else item
    # A leading quote begins nothing but a string; this is for the type checker and for later versions of the RFC.
    if type(content) is not str:
        raise MalformedKey("the key is not a valid RFC 8941 string")
    return content


def _bare(value: bytes) -> str:
    try:
        text = value.decode("ascii")
    except UnicodeDecodeError as error:
        raise MalformedKey("the key contains non-ASCII characters") from error
    if len(text) <= _LONGEST and text and not _BARE.fullmatch(text):
        raise MalformedKey(
            "an unquoted key must be printable ASCII without spaces, quotes, commas, semicolons or backslashes"
        )
    return text
