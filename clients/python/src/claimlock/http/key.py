"""Parses the idempotency key header."""

import re
from collections.abc import Sequence

import http_sf

_MAX_LENGTH = 255
# Printable ASCII except space, quote, comma, semicolon and backslash, which are structured field syntax.
_BARE = re.compile(r"[!#-+\--:<-\[\]-~]{1,255}")


class MalformedKey(ValueError):
    """The header is not a valid key. The message is safe to send to the client."""


def parse_key(values: Sequence[bytes]) -> str | None:
    """Parses the header's values. Returns None if the header is absent.

    An RFC 8941 string (``"abc"``, parameters ignored) and an unquoted key (``abc``) are equivalent. Raises
    ``MalformedKey`` for any other syntax, an empty or overlong key, or a repeated header.
    """
    if not values:
        return None
    if len(values) > 1:
        raise MalformedKey("the header was sent more than once")
    value = values[0].strip(b" \t")
    key = _quoted(value) if value.startswith(b'"') else _bare(value)
    if not key:
        raise MalformedKey("the key is empty")
    if len(key) > _MAX_LENGTH:
        raise MalformedKey(f"the key is longer than {_MAX_LENGTH} characters")
    return key


def _quoted(value: bytes) -> str:
    try:
        item = http_sf.parse(value, tltype="item")
    except http_sf.StructuredFieldError as error:
        raise MalformedKey("the key is not a valid RFC 8941 string") from error
    content = item[0] if isinstance(item, tuple) else item
    # A leading quote always starts a string. This check is for the type checker and future RFC versions.
    if type(content) is not str:
        raise MalformedKey("the key is not a valid RFC 8941 string")
    return content


def _bare(value: bytes) -> str:
    try:
        text = value.decode("ascii")
    except UnicodeDecodeError as error:
        raise MalformedKey("the key contains non-ASCII characters") from error
    if len(text) <= _MAX_LENGTH and text and not _BARE.fullmatch(text):
        raise MalformedKey(
            "an unquoted key must be printable ASCII without spaces, quotes, commas, semicolons or backslashes"
        )
    return text
