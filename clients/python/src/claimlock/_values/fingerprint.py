"""Fingerprints of arguments. Plain JSON is sent as JSON; anything else as a digest that includes the types."""

import hashlib
import json
from dataclasses import replace
from typing import Any

from ..request import Request
from . import codecs


def as_json(value: object) -> bytes | None:
    """The value as JSON, or ``None`` if ``json.dumps`` rejects it."""
    try:
        return to_json(value)
    except TypeError, ValueError:
        return None


def to_json(value: object) -> bytes:
    """Serializes deterministically."""
    return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"), sort_keys=True).encode()


def plain_json(value: object) -> bytes | None:
    """Like :func:`as_json`, but also ``None`` if JSON would leave part of the value out."""
    body = as_json(value)
    return None if body is None or _has_multi_dict(value) else body


def with_digest(request: Request, value: object, function: str) -> Request:
    """Raises ``TypeError`` if the value contains an unsupported type."""
    try:
        text = _canonical(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise TypeError(
            f"cannot fingerprint the arguments of {function}: {error}. Pass fingerprint= a function that returns the "
            "values to compare"
        ) from error
    return replace(request, fingerprint=hashlib.sha256(text.encode()).digest())


def same(left: object, right: object) -> bool:
    """Whether two values have the same fingerprint."""
    try:
        return left is right or _canonical(left) == _canonical(right)
    except TypeError, ValueError, RecursionError:
        return False


def _is_multi_dict(value: object) -> bool:
    found = None if type(value) is dict else codecs.find(value.__class__)
    return found is not None and found[1] is codecs.MULTI_DICT


def _has_multi_dict(value: object) -> bool:
    """``json.dumps`` writes only one value for each field of a form."""
    if isinstance(value, dict | frozendict):
        return _is_multi_dict(value) or any(map(_has_multi_dict, value.values()))
    return isinstance(value, list | tuple) and any(map(_has_multi_dict, value))


def _canonical(value: Any) -> str:
    """Unambiguous text that is the same in every process. Changing it makes stored keys mismatch."""
    if value is None or isinstance(value, str | int | float):
        return json.dumps(int(value) if isinstance(value, float) and value.is_integer() else value)
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_canonical, value))}]"
    if isinstance(value, set | frozenset):
        return f"set[{','.join(sorted(map(_canonical, value)))}]"
    if isinstance(value, dict) and not _is_multi_dict(value):
        return f"dict[{','.join(sorted(map(_canonical, value.items())))}]"
    # Unlike type(), __class__ sees through lazy proxies such as Django's request.user.
    found = codecs.find(value.__class__)
    if found is None:
        raise TypeError(f"unsupported type {value.__class__.__qualname__}")
    cls, codec = found
    return f"{cls.__name__}({_canonical((codec.identity or codec.dump)(value))})"
