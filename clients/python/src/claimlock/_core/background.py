"""Receives the outcomes of operations that no caller is blocked on: in an event loop, or in a thread of the client."""

import contextvars
import heapq
import itertools
import logging
import os
import selectors
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from .._native import Op, Port
from .util.clock import monotonic

type Callback = Callable[[Any], object]
type Cancel = Callable[[], None]

_log = logging.getLogger("claimlock")
# Telemetry has the ID 0.
_ids = itertools.count(1)


class Inbox:
    """A port, and a callback for each operation that reports to it. Its owner calls ``drain`` when it is readable."""

    def __init__(self) -> None:
        self.port = Port()
        self._callbacks: dict[int, Callback] = {}

    def post(self, op: Op, callback: Callback) -> Cancel:
        """Starts the operation. Cancelling it discards its outcome, which rolls back a grant."""
        self._callbacks[key := next(_ids)] = callback
        op.post(self.port, key)
        return partial(self._cancel, op, key)

    def _cancel(self, op: Op, key: int) -> None:
        self._callbacks.pop(key, None)
        op.cancel()

    def drain(self) -> None:
        for key, outcome in self.port.drain():
            if callback := self._callbacks.pop(key, None):
                callback(outcome)


class Worker(Inbox):
    """A daemon thread, or under gevent a greenlet, that runs callbacks. Use it from any thread."""

    def __init__(self, name: str, on_unrequested: Callback = lambda _: None, capacity: int | None = None) -> None:
        super().__init__()
        self._on_unrequested = on_unrequested
        self._pid = os.getpid()
        self._ready: deque[Callable[[], object]] = deque(maxlen=capacity)
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        # With an empty context, it belongs to no request.
        self.thread = threading.Thread(target=self._run, name=name, daemon=True, context=contextvars.Context())

    def call_soon(self, work: Callable[[], object]) -> None:
        """Safe to call from a finalizer. Beyond the capacity, it drops the oldest work."""
        self._ready.append(work)
        self.port.wake()

    def call_later(self, delay: float, work: Callable[[], object]) -> None:
        self.call_soon(partial(heapq.heappush, self._timers, (monotonic() + delay, next(_ids), work)))

    def _run(self) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(self.port.fileno(), selectors.EVENT_READ)
            while True:
                selector.select(min(self._timers[0][0] - monotonic(), 3600) if self._timers else None)
                # A greenlet survives a fork, and must leave the port to the parent.
                if self._pid != os.getpid():
                    return
                self.drain()

    def drain(self) -> None:
        # Work that is added from now on wakes the port again.
        due = [
            partial(self._callbacks.pop(key, lambda _: None) if key else self._on_unrequested, outcome)
            for key, outcome in self.port.drain()
        ]
        self._call_all(due)
        while self._timers and self._timers[0][0] <= monotonic():
            self._ready.append(heapq.heappop(self._timers)[2])
        self._call_all([self._ready.popleft() for _ in range(len(self._ready))])

    def _call_all(self, callbacks: list[Any]) -> None:
        for callback in callbacks:
            try:
                if self._pid == os.getpid():
                    callback()
            except Exception:
                _log.exception("a background callback failed")


class Task:
    """Runs a coroutine that awaits only operations. Its first step runs at once, and the others on the worker."""

    def __init__(self, worker: Worker, work: Coroutine[Any, Any, object], running: set[Task]) -> None:
        self._worker, self._work, self._running = worker, work, running
        self._op: Op | None = None
        self._is_cancelled = False

    def start(self) -> Task:
        self._running.add(self)
        self._step(None)
        return self

    def is_done(self) -> bool:
        return self not in self._running

    def cancel(self) -> None:
        """Closes the coroutine instead of resuming it. Thread-safe."""
        self._is_cancelled = True
        if op := self._op:
            op.cancel()

    def _step(self, outcome: object) -> None:
        is_suspended = False
        try:
            if self._is_cancelled:
                return self._work.close()
            op = self._op = self._work.send(outcome)
            self._worker.post(op, self._step)
            is_suspended = True
        except StopIteration:
            pass
        finally:
            if not is_suspended:
                self._running.discard(self)
