"""Stores a result as JSON, with a header that records the Python types that JSON would lose.

The header holds the value's shape as compressed JSON. A shape is one of:

- ``null``: plain JSON. A result with this shape has no header.
- ``["list", [shape, ...]]``
- ``["dict", [[key is text, key shape, value shape], ...]]``, in the order of the body.
- ``["float", null]``: NaN or an infinity, as text.
- ``["module:Class", shape]``: a codec's dump. A third element, ``true``, marks a value that equals a built-in one, such
  as a named tuple or a string enum. It is replayed as that if its class is not defined.
"""

import base64
import json
import math
import zlib
from typing import Any
from weakref import WeakValueDictionary

from ..errors import ResponseGone
from ..request import Response
from . import codecs
from .fingerprint import to_json

JSON_HEADER = ("content-type", b"application/json")
TYPES_HEADER = "claimlock-python-types"

_classes: WeakValueDictionary[str, type] = WeakValueDictionary()


def encode(value: object) -> Response:
    """Raises ``TypeError`` if the value contains an unsupported type."""
    try:
        data, shape = _split(value)
        if shape is None:
            return Response(0, (JSON_HEADER,), to_json(data))
        body = json.dumps(data, ensure_ascii=False, separators=(",", ":")).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise TypeError(
            f"the work ran, but its result cannot be stored: {error}. Return a supported type or a claimlock.Response, "
            "or pass store_as= and restore="
        ) from error
    types = base64.b64encode(zlib.compress(json.dumps(shape).encode()))
    return Response(0, (JSON_HEADER, (TYPES_HEADER, types)), body)


def has_types(response: Response) -> bool:
    return response.status == 0 and any(name == TYPES_HEADER for name, _ in response.headers)


def decode(response: Response, renamed: list[str] | None = None) -> Any:
    """The stored value, or the response itself if it does not hold one.

    Raises ``ResponseGone`` for a stored member that its class seems to have replaced with another, unless the caller
    passes ``renamed`` to receive those.
    """
    if not has_types(response):
        is_json = response.status == 0 and tuple(response.headers) == (JSON_HEADER,)
        return json.loads(response.body) if is_json else response
    found = [] if renamed is None else renamed
    try:
        shape = json.loads(zlib.decompress(base64.b64decode(dict(response.headers)[TYPES_HEADER])))
        value = _join(json.loads(response.body), shape, found)
        if found and renamed is None:
            raise ValueError(f"its class no longer has the member {found[0]}; keep the old field until the key expires")
        return value
    except Exception as error:
        raise ResponseGone(f"the work is done, but its stored result cannot be restored: {error}") from error


def _split(value: Any) -> tuple[Any, Any]:
    """The JSON data and the shape of a value."""
    if value is None or type(value) in (str, int, bool):
        return value, None
    if found := codecs.find(value.__class__):
        cls, codec = found
        if codec.load is not None:
            _classes[_name(cls)] = cls
            data, shape = _split(codec.dump(value))
            is_builtin = isinstance(value, str | int | float | tuple)
            return data, [_name(cls), shape, True] if is_builtin else [_name(cls), shape]
        if codec is not codecs.MULTI_DICT or any(len(items) != 1 for _, items in value.lists()):
            raise TypeError(f"unsupported type {cls.__qualname__}")
    if isinstance(value, float) and not math.isfinite(value):
        return str(value), ["float", None]
    if isinstance(value, str | int | float):
        return value, None
    if isinstance(value, list):
        parts = [_split(item) for item in value]
        shapes = [shape for _, shape in parts]
        return [data for data, _ in parts], ["list", shapes] if any(shapes) else None
    if isinstance(value, dict):
        return _split_dict(value)
    raise TypeError(f"unsupported type {type(value).__qualname__}")


def _split_dict(value: dict[Any, Any]) -> tuple[Any, Any]:
    data: dict[str, Any] = {}
    shapes = []
    for key, item in value.items():
        name, key_shape = _split(key)
        is_text = isinstance(key, str) and key == name
        if not is_text:
            name = json.dumps(name)
            # Keeps 1 and "1" apart. The JSON parser ignores the padding.
            while name in value or name in data:
                name += " "
        data[name], shape = _split(item)
        shapes.append([is_text, key_shape, shape])
    return data, None if all(shape == [True, None, None] for shape in shapes) else ["dict", shapes]


def _join(data: Any, shape: Any, renamed: list[str]) -> Any:
    if shape is None:
        return data
    kind, inner, *is_builtin = shape
    if kind == "float":
        return float(data)
    if kind == "list":
        return [_join(item, item_shape, renamed) for item, item_shape in zip(data, inner, strict=True)]
    if kind == "dict":
        return {
            _join(name if is_text else json.loads(name), key_shape, renamed): _join(item, item_shape, renamed)
            for (name, item), (is_text, key_shape, item_shape) in zip(data.items(), inner, strict=True)
        }
    dump = _join(data, inner, renamed)
    try:
        found = codecs.find(_loaded_class(kind))
    except LookupError:
        if not is_builtin:
            raise
        return tuple(dump) if isinstance(dump, list) else dump
    if found is None or found[1].load is None:
        raise TypeError(f"unsupported type {kind}")
    renamed += [f"{found[0].__name__}.{name}" for name in found[1].renamed(found[0], dump)]
    return found[1].load(found[0], dump)


def _name(cls: type) -> str:
    # multiprocessing renames the main module.
    module = str(getattr(cls, "__module__", ""))
    if module == "__mp_main__":
        module = "__main__"
    return f"{module}:{cls.__qualname__}"


def _loaded_class(name: str) -> type:
    """Searches the classes that this process has already defined. A stored name never causes an import."""
    if (cached := _classes.get(name)) is not None:
        return cached
    pending: list[type] = [object]
    seen = set()
    while pending:
        # Newest first: dataclass(slots=True) and reloading leave older classes of the same name behind.
        cls = pending.pop()
        if id(cls) not in seen:
            seen.add(id(cls))
            if _name(cls) == name:
                _classes[name] = cls
                return cls
            pending.extend(type.__subclasses__(cls))
    raise LookupError(f"class {name} is not defined in this process; import it before the call")
