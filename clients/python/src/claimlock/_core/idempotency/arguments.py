"""Binds the arguments of a decorated function, so that every spelling of a call has the same key and fingerprint."""

import functools
import inspect
import itertools
import string
from annotationlib import Format
from collections.abc import Callable, Iterator
from inspect import Parameter
from typing import Any, Literal, cast
from uuid import UUID

from ..._values import fingerprint
from ..util import deferred

type Text = str | Callable[..., str | int | UUID]
"""A template, filled with the function's arguments by name, or a function of the same arguments."""
type Spelling = tuple[tuple[Any, ...], dict[str, Any]]
type Role = Literal["key", "scope", "resource", "operation"]

_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_JSON_TYPES = (str, int, float, bool, list, dict, type(None))


class Function:
    """A decorated function. ``handle_as`` names the parameter that receives the claim or lock."""

    def __init__(self, function: Callable[..., Any], handle_as: str | None, *, allow_async: bool = True) -> None:
        deferred.check_function(function, allow_async=allow_async)
        self.function = function
        self.handle_as = handle_as
        named = function if hasattr(function, "__qualname__") else deferred.target(function)
        self.name = f"{named.__module__}.{named.__qualname__}"
        owner = named.__qualname__.rpartition(".")[0]
        self.full_signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
        parameters = self.full_signature.parameters.values()
        # A qualified name has "<locals>" before a nested function, and a class before a method.
        self.is_method = (bool(owner) and not owner.endswith(">")) or "self" in self.full_signature.parameters
        if handle_as is not None and not any(p.name == handle_as or p.kind is p.VAR_KEYWORD for p in parameters):
            raise TypeError(f"{self.name} has no argument {handle_as!r}")
        self.signature = self.full_signature.replace(parameters=[p for p in parameters if p.name != handle_as])

    def check_templates(self, *texts: Text | None) -> None:
        """Raises ``TypeError`` for a template that no call could fill."""
        parameters = self.signature.parameters
        takes_any = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
        for text in texts:
            try:
                parts = list(string.Formatter().parse(text)) if isinstance(text, str) else []
            except ValueError as error:
                raise TypeError(f"invalid template {text!r} for {self.name}: {error}") from None
            for name in (field.replace("[", ".").split(".")[0] for _, field, _, _ in parts if field is not None):
                if not name or name.isdecimal() or not (takes_any or name in parameters):
                    raise TypeError(f"{self.name} has no argument {name!r} for the template {text!r}")


class Call:
    """One call of a decorated function."""

    def __init__(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.function = function
        self._parameters = function.signature.parameters
        try:
            self.bound = function.signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{function.name}() {error}") from None
        self.bound.apply_defaults()
        args = self.bound.args
        self.has_self = next(iter(self._parameters), None) in ("self", "cls")
        # 1 if the first argument is the object that the function is bound to. In book(cls="economy") it is data.
        self.receivers = int(self.has_self and bool(args) and type(args[0]) not in _JSON_TYPES)

    def run(self, handle: object) -> Any:
        function, name = self.function, self.function.handle_as
        if name is not None and name in function.full_signature.parameters:
            full = function.full_signature.bind_partial()
            full.arguments.update({**self.bound.arguments, name: handle})
            return function.function(*full.args, **full.kwargs)
        return function.function(*self.bound.args, **self.bound.kwargs, **({} if name is None else {name: handle}))

    def arguments(self) -> dict[str, Any]:
        """The arguments by parameter name, without the receiver."""
        named = dict(self.bound.arguments)
        if self.receivers:
            first = next(iter(self._parameters.values()))
            value = named.pop(first.name)
            if first.kind is Parameter.VAR_POSITIONAL:
                named[first.name] = value[1:]
        if isinstance(self.function.function, functools.partial) and self.function.function.args:
            named["<partial>"] = self.function.function.args
        return named

    def without_defaults(self) -> dict[str, Any]:
        """The arguments that differ from their defaults. A default can be a sentinel that has no fingerprint."""
        return {name: value for name, value in self.arguments().items() if not self._is_default(name, value)}

    def _is_default(self, name: str, value: object) -> bool:
        default = self._parameters[name].default if name in self._parameters else Parameter.empty
        return default is not Parameter.empty and fingerprint.same(default, value)

    def spellings(self) -> Iterator[Spelling]:
        """Every way to write this call, without the receiver, in an order that does not depend on the way used.

        The first passes required arguments by position, the others by keyword, and omits defaults.
        """
        args = self.bound.args
        positional = [p for p in self._parameters.values() if p.kind in _POSITIONAL]
        required = sum(p.default is p.empty for p in positional)
        defaults = {name for name, value in self.bound.arguments.items() if self._is_default(name, value)}
        fewest = len(args) if len(args) > len(positional) else self.receivers
        for count in sorted(range(fewest, len(args) + 1), key=lambda count: abs(count - required)):
            rest = positional[count:]
            if any(p.kind is p.POSITIONAL_ONLY and p.name not in defaults for p in rest):
                continue
            keywords = {p.name: self.bound.arguments[p.name] for p in rest if p.kind is not p.POSITIONAL_ONLY}
            keywords |= self.bound.kwargs
            optional = [n for n in keywords if n in defaults and self._parameters[n].kind != Parameter.POSITIONAL_ONLY]
            for size in range(len(optional), -1, -1):
                for omitted in itertools.combinations(optional, size):
                    yield args[self.receivers : count], {n: v for n, v in keywords.items() if n not in omitted}

    def _by_name(self) -> dict[str, Any]:
        named = {n: v for n, v in self.bound.arguments.items() if self._parameters[n].kind != Parameter.VAR_KEYWORD}
        return named | self.bound.kwargs

    def apply(self, callback: Callable[..., Any]) -> Any:
        """Calls a key, scope or fingerprint function. Stored keys depend on how the arguments are passed."""
        return callback(*self.bound.args, **self.bound.kwargs)

    def text(self, role: Role, text: Text) -> str:
        """Evaluates a template or function. Raises ``TypeError`` if the result does not identify anything."""
        from ...http.scope import InvalidScope, normalize_scope  # The http package imports the decorators.

        if isinstance(text, str):
            value, fields = self._fill(text)
        else:
            value, fields = self.apply(text) if callable(text) else text, []
        if role == "operation" or (isinstance(text, str) and not fields and value.isascii()):
            return cast(str, value)
        if role != "resource" and fields and all(field is None or field == "None" for field in fields):
            raise TypeError(f"the {role} template {text!r} of {self.function.name} was filled with None")
        if role == "scope" and value == "":
            raise TypeError(
                f'the scope of {self.function.name} is empty: use an id, or scope="" if all callers share their keys'
            )
        any_length = role == "resource"  # A long lock name is hashed when it is sent.
        if isinstance(value, str) and value.isascii() and (not value or (len(value) > 255 and not any_length)):
            return value  # The server rejects it, and callers catch that as Invalid.
        try:
            normalized = normalize_scope(value, any_length=any_length)
        except InvalidScope:
            shown = repr(value[:80]) if isinstance(value, str) else f"of type {type(value).__name__}"
            raise TypeError(
                f"invalid {role} {shown} for {self.function.name}: use an id (a string, an integer or a UUID), "
                "not None or an object"
            ) from None
        return value if role != "scope" and isinstance(value, str) else normalized

    def _fill(self, template: str) -> tuple[Any, list[object]]:
        """The filled template, and the values of its fields. A field with an explicit ``!s`` or ``!r`` is exempt."""
        named, formatter = self._by_name(), string.Formatter()
        try:
            return template.format_map(named), [
                conversion or formatter.get_field(field, (), named)[0]
                for _, field, _, conversion in formatter.parse(template)
                if field
            ]
        except (KeyError, IndexError) as error:
            raise TypeError(f"{self.function.name} has no argument {error} for the template {template!r}") from None
