"""The supported types beyond JSON, and how each is reduced to simpler values and rebuilt.

Third-party types are recognised by the name of a base class, so their packages are never imported.
"""

import base64
import dataclasses
import enum
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Context, Decimal
from fractions import Fraction
from functools import cached_property
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo


@dataclasses.dataclass(frozen=True)
class Codec:
    dump: Callable[[Any], Any]
    """Reduces a value to simpler values."""
    load: Callable[[Any, Any], Any] | None
    """Rebuilds the value from its class and its dump. ``None`` if the type can be an argument but not a result."""
    identity: Callable[[Any], Any] | None = None
    """What a fingerprint compares, if that differs from the dump."""
    renamed: Callable[[Any, Any], list[str]] = lambda cls, dump: []
    """The dump's members that the class no longer has, if it has a new field that would get its default."""


def find(cls: type) -> tuple[type, Codec] | None:
    """The class that a value is replayed as, and its codec. ``None`` for JSON types and unsupported types."""
    if cls is dict or cls is list:
        return None
    if issubclass(cls, enum.Enum):
        return cls, _ENUM
    if hasattr(cls, "__mapper__") and "sqlalchemy" in sys.modules:
        return cls, _SQLALCHEMY_MODEL
    if dataclasses.is_dataclass(cls) or hasattr(cls, "__attrs_attrs__"):
        return cls, _RECORD
    if issubclass(cls, tuple) and hasattr(cls, "_make"):
        return cls, _NAMED_TUPLE
    for base in cls.__mro__:
        if base in _STANDARD:
            return base, _STANDARD[base]
        if codec := _FAMILIES.get(f"{base.__module__.partition('.')[0]}.{base.__name__}"):
            return cls, codec
    if issubclass(cls, Mapping) and not issubclass(cls, dict):
        return cls, _MAPPING
    return None


def _construct(cls: Any, dump: Any) -> Any:
    return cls(dump)


def _construct_from_list(cls: Any, dump: Any) -> Any:
    return cls(*dump)


def _dump_time(value: datetime | time) -> list[Any]:
    return [value.isoformat(), value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None, value.fold]


def _load_time(cls: Any, dump: list[Any]) -> Any:
    text, zone, fold = dump
    value = cls.fromisoformat(text)
    return value.replace(tzinfo=ZoneInfo(zone) if zone else value.tzinfo, fold=fold)


def _instant(value: datetime) -> str:
    return (value if value.utcoffset() is None else value.astimezone(UTC)).isoformat()


def _decimal_identity(value: Decimal) -> str:
    # The thread's own context would round long values, making different amounts equal.
    return str(value.normalize(Context(prec=len(value.as_tuple().digits) + 1)) or 0)


def _field_names(cls: Any) -> list[str]:
    fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else cls.__attrs_attrs__
    return [field.name for field in fields]


def _fields(value: Any) -> dict[str, Any]:
    return {name: getattr(value, name) for name in _field_names(value.__class__) if hasattr(value, name)}


def _visible(value: Any, fields: dict[str, Any]) -> dict[str, Any]:
    """Refuses a value whose state is all outside its fields, because it would equal every other of its class."""
    if not fields and (getattr(value, "__dict__", None) or getattr(value, "__pydantic_private__", None)):
        raise TypeError(f"{value.__class__.__name__} has attributes, but no fields")
    return fields


def _may_be_unset(cls: Any) -> set[str]:
    """The fields that an instance of the unchanged class can lack."""
    if dataclasses.is_dataclass(cls):
        missing = dataclasses.MISSING
        fields = dataclasses.fields(cls)
        return {each.name for each in fields if not each.init and each.default is each.default_factory is missing}
    return {each.name for each in getattr(cls, "__attrs_attrs__", ()) if not each.init}


def _renamed(cls: Any, fields: Collection[str], stored: Collection[str]) -> list[str]:
    # Without a new field, another member is an ordinary attribute, and is restored as one.
    if not (new := set(fields) - {*stored, *_may_be_unset(cls)}):
        return []
    # The dump does not say which members were fields. These are attributes that the class still sets.
    initializer = getattr(cls, "__post_init__", None) or getattr(cls, "__attrs_post_init__", None)
    known = {*fields, *getattr(getattr(initializer, "__code__", None), "co_names", ())}
    counts_private = any(name.startswith("_") for name in new)
    others = (name for name in stored if name not in known and (counts_private or not name.startswith("_")))
    return [name for name in others if not isinstance(getattr(cls, name, None), cached_property)]


def _load_record(cls: Any, state: dict[str, Any]) -> Any:
    # __init__ is skipped: __post_init__ and converters have already been applied to these values.
    value = object.__new__(cls)
    # A class with slots has no place for an old field. Setting it still fails for a rename that would go unreported.
    names = _field_names(cls)
    droppable = state if set(names) <= {*state, *_may_be_unset(cls)} else _renamed(cls, names, state)
    for name, item in state.items():
        if hasattr(value, "__dict__") or hasattr(cls, name) or name not in droppable:
            object.__setattr__(value, name, item)
    for field in dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ():
        if field.name in state:
            continue
        if field.default_factory is not dataclasses.MISSING:
            object.__setattr__(value, field.name, field.default_factory())
        elif field.default is not dataclasses.MISSING:
            object.__setattr__(value, field.name, field.default)
        elif field.init:
            raise ValueError(f"the stored {cls.__name__} has no field {field.name!r}")
    for attribute in getattr(cls, "__attrs_attrs__", ()):
        if attribute.name not in state and (attribute.init or attribute.default is not sys.modules["attr"].NOTHING):
            object.__setattr__(value, attribute.name, _attrs_default(attribute, value))
    return value


def _attrs_default(attribute: Any, value: object) -> object:
    attr, default = sys.modules["attr"], attribute.default
    if default is attr.NOTHING:
        raise ValueError(f"the stored {type(value).__name__} has no field {attribute.name!r}")
    if isinstance(default, attr.Factory):
        default = default.factory(value) if default.takes_self else default.factory()
    return attribute.converter(default) if attribute.converter else default


def _load_pydantic(cls: Any, state: dict[str, Any]) -> Any:
    fields = state["__dict__"]
    for name, field in cls.model_fields.items():
        if name not in fields:
            if field.is_required():
                raise ValueError(f"the stored {cls.__name__} has no field {name!r}")
            fields[name] = field.get_default(call_default_factory=True)
    # Validators are skipped: they have already been applied to these values.
    value = object.__new__(cls)
    value.__setstate__(state)
    return value


def _pydantic_fields(value: Any) -> dict[str, Any]:
    if not hasattr(value, "model_extra"):
        raise TypeError("pydantic 1 models are not supported")
    fields = {name: getattr(value, name) for name in value.__class__.model_fields}
    return _visible(value, fields | (value.model_extra or {}))


def _primary_key(model: object, key: object) -> object:
    if key is None:
        raise TypeError(f"an unsaved {model.__class__.__name__} has no primary key")
    return key


def _dump_django_model(model: Any) -> list[Any]:
    names = [field.attname for field in model._meta.concrete_fields if field.attname in model.__dict__]
    return [model._state.db, model._state.adding, {name: model.__dict__[name] for name in names}]


def _load_django_model(cls: Any, dump: list[Any]) -> Any:
    database, adding, fields = dump
    names = [field.attname for field in cls._meta.concrete_fields if field.attname in fields]
    model = cls.from_db(database, names, [fields[name] for name in names])
    model._state.adding = adding
    return model


def _dump_werkzeug_response(response: Any) -> list[Any]:
    if response.is_streamed:
        raise TypeError("a streaming response is not supported")
    return [response.get_data(), response.status, list(response.headers)]


_BYTES = Codec(lambda value: base64.b64encode(value).decode(), lambda cls, text: cls(base64.b64decode(text)))
_COLLECTION = Codec(list, _construct)
_TEXT = Codec(str, _construct)
_MAPPING = Codec(dict, None)
_ENUM = Codec(lambda member: member.value, _construct)
_NAMED_TUPLE = Codec(list, lambda cls, items: cls._make(items))
_RECORD = Codec(
    lambda value: getattr(value, "__dict__", {}) | _fields(value),
    _load_record,
    lambda value: _visible(value, _fields(value)),
    lambda cls, state: _renamed(cls, _field_names(cls), state),
)
_SQLALCHEMY_MODEL = Codec(lambda model: _primary_key(model, sys.modules["sqlalchemy"].inspect(model).identity), None)
MULTI_DICT = Codec(lambda form: dict(form.lists()), None)

# Subclasses of these types are replayed as the base type, because their constructors are unknown.
_STANDARD: dict[type, Codec] = {
    tuple: _COLLECTION,
    set: _COLLECTION,
    frozenset: _COLLECTION,
    deque: Codec(lambda value: [list(value), value.maxlen], _construct_from_list),
    range: Codec(lambda value: [value.start, value.stop, value.step], _construct_from_list),
    OrderedDict: Codec(dict, _construct),
    Counter: Codec(dict, _construct),
    SimpleNamespace: Codec(vars, lambda cls, fields: cls(**fields)),
    bytes: _BYTES,
    bytearray: _BYTES,
    memoryview: _BYTES,
    complex: _TEXT,
    Fraction: _TEXT,
    UUID: _TEXT,
    Decimal: Codec(str, _construct, _decimal_identity),
    datetime: Codec(_dump_time, _load_time, _instant),
    time: Codec(_dump_time, _load_time),
    date: Codec(date.isoformat, lambda cls, text: cls.fromisoformat(text)),
    timedelta: Codec(lambda value: [value.days, value.seconds, value.microseconds], _construct_from_list),
    ZoneInfo: _TEXT,
}

# Subclasses of these types are replayed as their own type.
_FAMILIES: dict[str, Codec] = {
    "pathlib.PurePath": _TEXT,
    "ipaddress._IPAddressBase": _TEXT,
    "bson.ObjectId": _TEXT,
    "pydantic.BaseModel": Codec(
        lambda model: model.__getstate__(),
        _load_pydantic,
        _pydantic_fields,
        lambda cls, state: _renamed(cls, cls.model_fields, state["__dict__"]),
    ),
    "pydantic._BaseUrl": _TEXT,
    "pydantic_core.Url": _TEXT,
    "pydantic._SecretBase": Codec(lambda secret: secret.get_secret_value(), None),
    "django.Model": Codec(
        _dump_django_model,
        _load_django_model,
        lambda model: [model._meta.label, _primary_key(model, None if model._state.adding else model.pk)],
    ),
    "django.MultiValueDict": MULTI_DICT,
    "starlette.ImmutableMultiDict": Codec(lambda form: {name: form.getlist(name) for name in form}, None),
    "werkzeug.MultiDict": MULTI_DICT,
    "werkzeug.Headers": _COLLECTION,
    "werkzeug.Response": Codec(_dump_werkzeug_response, _construct_from_list),
}
