"""Framework-independent logic and state of the conformance suite's order service."""

import asyncio
import gzip
import inspect
import json
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import wraps
from typing import Any

from claimlock import NoEffect
from claimlock.http import AsyncHandle, Event, Handle, Response, parse_key
from claimlock.http.fingerprint import is_json

PIECE = 64 * 1024
REDIRECTS = {"/orders/": 307, "/orders/moved": 308}
ORIGINS = ["https://a.example", "https://b.example"]
HOP_BY_HOP = ("Connection", "X-Hop", "Keep-Alive", "Proxy-Authenticate")


def scope_of(request: Any) -> str | int:
    user: str = request.headers.get("X-User", "anonymous")
    return int(user) if user.isdecimal() else user


def limited(status_of: Callable[..., str | None], respond: Callable[[int], Any]) -> Callable[[Any], Any]:
    """A rate limiter's decorator. ``status_of`` takes the handler's arguments, and returns the X-Limit header."""

    def decorate(handler: Any) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            return respond(int(status)) if (status := status_of(*args, **kwargs)) else handler(*args, **kwargs)

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            return respond(int(status)) if (status := status_of(*args, **kwargs)) else await handler(*args, **kwargs)

        return wraps(handler)(call_async if inspect.iscoroutinefunction(handler) else call)

    return decorate


class Gate:
    """A latch that blocks threads and tasks until it is opened."""

    def __init__(self) -> None:
        self._opened = threading.Event()
        self._tasks: list[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = []

    def open(self) -> None:
        self._opened.set()
        for loop, opened in self._tasks:
            loop.call_soon_threadsafe(opened.set)

    def wait(self) -> None:
        self._opened.wait()

    async def wait_async(self) -> None:
        opened = asyncio.Event()
        self._tasks.append((asyncio.get_running_loop(), opened))
        if not self._opened.is_set():
            await opened.wait()


@dataclass
class Made:
    """The handler's response."""

    status: int
    headers: list[tuple[str, str]]
    pieces: list[bytes] | Iterator[bytes] = field(default_factory=list)
    streamed: bool = False

    async def flushed(self) -> AsyncIterator[bytes]:
        for piece in self.pieces:
            yield piece
            await asyncio.sleep(0)


class Orders:
    """The order service's in-memory state."""

    def __init__(self, *, sees_handler: bool = True) -> None:
        self.runs: Counter[str] = Counter()
        self.hooks: Counter[str] = Counter()
        self.flags: set[str] = {"sees-handler"} if sees_handler else set()
        self._gates: dict[str, Gate] = {}
        self._made: dict[int, tuple[Do, str | None, int, str]] = {}
        self._lock = threading.Lock()
        self._reads = 0

    def options(self) -> dict[str, Any]:
        """The options of every protected route."""
        hooks = {f"on_{name}": self.counting(name) for name in ("claimed", "replayed", "conflict", "mismatch", "lost")}
        hooks["on_store_error"] = self.counting("storeError")
        return {"scope": scope_of, "on_lease_over": "take_over", "lease": 3, **hooks}

    def variants(self) -> dict[str, dict[str, Any]]:
        """The overrides of each route below /orders."""
        return {
            "timed": {},
            "optional": {"required": False},
            "waiting": {"wait": 5},
            "uncertain": {"on_lease_over": "mark_uncertain"},
            "open": {"fail_open": True},
            "reference": {"store_as": self.reference, "restore": self.restore},
            "keep-errors": {"stored_statuses": range(200, 600)},
            "drop-4xx": {"stored_statuses": range(200, 300)},
            "brief": {"response_retention": 1},
            "shaped": {"problem_body": lambda problem, request: {"error": {"code": problem["kind"]}}},
        }

    def gate(self, name: str) -> Gate:
        with self._lock:
            return self._gates.setdefault(name, Gate())

    def start(self, headers: Any) -> Do:
        """Counts a run of the handler, and returns its instructions."""
        key = headers.get("Idempotency-Key")
        bare = parse_key([] if key is None else [key.encode("latin-1")])
        with self._lock:
            self.runs[bare or ""] += 1
        return Do(headers.get("X-Do"))

    def work(self, headers: Any, handle: Any) -> Do:
        """The part of a blocking handler that precedes its response."""
        do = self.start(headers)
        if "gate" in do:
            self.gate(do["gate"]).wait()
        if "until-lost" in do:
            handle.lost.wait()
        if "checkpoint" in do:
            handle.save_checkpoint(b"saved")
        do.maybe_throw()
        return do

    async def work_async(self, headers: Any, handle: Any) -> Do:
        do = self.start(headers)
        if "gate" in do:
            await self.gate(do["gate"]).wait_async()
        if "until-lost" in do:
            await handle.lost
        if "checkpoint" in do:
            await handle.save_checkpoint(b"saved")
        do.maybe_throw()
        return do

    def flag_later(self, name: str) -> threading.Thread:
        """A background task, for the frameworks that have none. Start it when the response has ended."""

        def flag() -> None:
            self.gate(name).wait()
            self.flags.add(name)

        return threading.Thread(target=flag, daemon=True)

    def counting(self, hook: str) -> Any:
        def count(event: Event[Any]) -> None:
            with self._lock:
                self.hooks[hook] += 1

        return count

    def hook_counts(self) -> dict[str, int]:
        return {
            name: self.hooks[name] for name in ("claimed", "replayed", "conflict", "mismatch", "lost", "storeError")
        }

    def make(
        self, do: Do, user: str | None, content_type: str, body: bytes, handle: Handle | AsyncHandle | None
    ) -> Made:
        """Creates an order and its response."""
        if "refuse" in do:
            location = [("Location", "/receipt")] if do["refuse"] in ("307", "308") else []
            return Made(int(do["refuse"]), [("Content-Type", "text/plain"), *location], [b"refused"])
        item, amount = None, len(body)
        if body and is_json(content_type):
            asked = json.loads(body)
            item, amount = asked.get("item"), asked.get("amount", 0)
        with self._lock:
            order = len(self._made) + 1
            self._made[order] = (do, item, amount, user or "anonymous")
        made = self._respond(order)
        made.headers.append(("Set-Cookie", f"session={order}; Path=/"))
        if "credential" in do:
            made.headers.append(("Authorization", f"Bearer secret-{order}"))
        if handle is not None:
            made.headers += [
                ("X-Attempt", str(handle.attempt)),
                ("X-Taken-Over", "true" if handle.taken_over else "false"),
                ("X-Downstream", handle.downstream_key("payment")),
            ]
        return made

    def _respond(self, order: int) -> Made:
        do, item, amount, user = self._made[order]
        headers = [("X-Order", str(order))]
        if "status" in do:
            status = int(do["status"])
            problem = _json({"type": "about:blank", "status": status, "order": order})
            return Made(status, [*headers, ("Content-Type", "application/problem+json")], [problem])
        if "empty" in do:
            return Made(204, headers)
        if "binary" in do:
            return Made(201, [*headers, ("Content-Type", "application/octet-stream")], [bytes(range(256))])
        if "stream" in do:
            pieces = [text.encode() for text in (f"one of {order},", f"two of {order},", f"three of {order}")]
            return Made(201, [*headers, ("Content-Type", "text/plain")], pieces, streamed=True)
        if "big" in do:
            pieces = _big(int(do["big"]))
            return Made(201, [*headers, ("Content-Type", "application/octet-stream")], pieces, streamed=True)
        headers += [
            ("Content-Type", "application/json"),
            ("Location", f"/orders/{order}"),
            ("Cache-Control", "no-store"),
        ]
        if "twice" in do:
            headers += [("Link", f'</orders/{order}>; rel="self"'), ("Link", '</orders>; rel="collection"')]
        if "hop" in do:
            headers += [("Connection", "X-Hop"), ("X-Hop", "1"), ("Keep-Alive", "timeout=7")]
            headers += [("Proxy-Authenticate", "Basic")]
        body = _json({"order": order, "item": item, "amount": amount, "by": user})
        if "gzip" in do:
            headers += [("Content-Encoding", "gzip"), ("Vary", "Accept-Encoding")]
            body = gzip.compress(body)
        return Made(201, headers, [body])

    def reference(self, response: Response, request: Any) -> Any:
        headers = {name.lower(): value for name, value in response.headers}
        return {"order": int(headers["x-order"])}

    def restore(self, reference: Any, request: Any) -> Response:
        made = self._respond(reference["order"])
        headers = [(name, value.encode("latin-1")) for name, value in made.headers]
        return Response(made.status, headers, b"".join(made.pieces))

    def read(self, order: int) -> tuple[bytes, str]:
        with self._lock:
            self._reads += 1
            return _json({"order": order, "reads": self._reads}), str(self._reads)


class Do:
    """The handler instructions in the X-Do header."""

    def __init__(self, header: str | None) -> None:
        parts = [part.strip().partition("=") for part in (header or "").split(";")]
        self._told: Mapping[str, str] = {name: value for name, _, value in parts}

    def __contains__(self, name: str) -> bool:
        return name in self._told

    def __getitem__(self, name: str) -> str:
        return self._told[name]

    def maybe_throw(self) -> None:
        if "throw" in self:
            raise RuntimeError("told to throw")
        if "throw-no-effect" in self:
            raise NoEffect("told to throw without an effect")


def _big(size: int) -> Iterator[bytes]:
    pattern = bytes(range(251)) * (PIECE // 251 + 2)
    for start in range(0, size, PIECE):
        yield pattern[start % 251 :][: min(PIECE, size - start)]


def _json(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
