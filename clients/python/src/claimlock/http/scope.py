"""Converts the result of an application's ``scope`` function into a claim scope."""

import hashlib
from uuid import UUID

from .._core.idempotency.rules import STRINGIFIED_NULLS, STRINGIFIED_OBJECT

_HASHED = "utf8-sha256:"
_MAX_LENGTH = 255


class InvalidScope(TypeError):
    """The value does not identify one user, so using it could replay one user's response to another."""

    def __str__(self) -> str:
        value = super().__str__()
        return (
            f"scope returned {value}: authenticate the request first and return the user's id as a string, an integer "
            "or a UUID, or set shared=True if all callers share their keys"
        )


def normalize_scope(value: object, *, any_length: bool = False) -> str:
    """Returns the scope to send to the server. Raises ``InvalidScope``."""
    if isinstance(value, int) and not isinstance(value, bool):
        value = str(int(value))
    elif isinstance(value, UUID) or any(base.__name__ == "ObjectId" for base in type(value).__mro__):
        value = str(value)
    if not isinstance(value, str):
        raise InvalidScope("None" if value is None else f"a value of type {type(value).__name__}")
    if not value.strip() or value in STRINGIFIED_NULLS:
        raise InvalidScope(f"the text {value!r}")
    if STRINGIFIED_OBJECT.search(value):
        raise InvalidScope("a stringified object")
    if value.startswith(_HASHED) or not (value.isascii() and value.isprintable()):
        return _HASHED + hashlib.sha256(value.encode(errors="surrogatepass")).hexdigest()
    if len(value) > _MAX_LENGTH and not any_length:
        raise InvalidScope(f"more than {_MAX_LENGTH} characters")
    return value
