"""Per-path options for the ASGI and WSGI middleware."""

import re
from collections.abc import Callable, Sequence
from typing import Any, Unpack

from .guard import Guard
from .options import MiddlewareSettings


class PathRule[R]:
    """Overrides options for the paths that match a pattern: ``Rule("/payments/*", wait=5)``.

    ``{name}`` matches one segment and ``*`` matches anything. ``protect=False`` exempts the paths.
    """

    def __init__(self, path: str, *, protect: bool = True, **settings: Unpack[MiddlewareSettings[R]]) -> None:
        self.protect = protect
        self.settings = settings
        parts = re.split(r"(\{\w+\}|\*)", path)
        self._pattern = re.compile("".join(_regex(part) for part in parts), re.DOTALL if protect else 0)

    def matches(self, path: str) -> bool:
        """Whether the pattern matches the whole path."""
        # Werkzeug's router ignores extra leading slashes, and that of older Starlette versions a final line feed.
        routed = "/" + path.lstrip("/").removesuffix("\n")
        return bool(self._pattern.fullmatch(path) or (self.protect and self._pattern.fullmatch(routed)))


def _regex(part: str) -> str:
    if part == "*":
        return ".*"
    return "[^/]+" if part.startswith("{") and part.endswith("}") else re.escape(part)


class Rules[R]:
    """The guards of one middleware."""

    def __init__(
        self,
        rules: Sequence[PathRule[R]],
        settings: MiddlewareSettings[R],
        build: Callable[[MiddlewareSettings[R]], Guard[R, Any]],
    ) -> None:
        self._default = build(settings)
        self._rules = [(rule, build({**settings, **rule.settings}) if rule.protect else None) for rule in rules]

    def match(self, path: str) -> Guard[R, Any] | None:
        """None if the path is exempt."""
        for rule, guard in self._rules:
            if rule.matches(path):
                return guard
        return self._default
