"""Runs the core's coroutines for a thread, a greenlet or an asyncio task.

Such a coroutine awaits nothing but ``perform``. If its caller is interrupted or cancelled, its operation is cancelled
and it is closed, so it sees ``GeneratorExit``.
"""

import asyncio
import contextlib
import contextvars
import os
import sys
import threading
import types
import weakref
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any

from .._native import Op
from . import replies, runtime, trace
from .background import Callback, Cancel, Inbox
from .util.durations import FOREVER

type Work[T] = Coroutine[Any, Any, T]


@types.coroutine
def perform(op: Op) -> Generator[Op, Any, Any]:
    """Returns the operation's outcome, in the caller's trace. Raises ``CallFailed`` for a failure."""
    trace.attach(op)
    outcome = yield op
    if type(outcome) is tuple:
        replies.raise_if_failed(outcome)
    return outcome


def run[T](work: Work[T]) -> T:
    """Blocks the calling thread, or under gevent the calling greenlet."""
    op = None
    try:
        op = work.send(None)
        while True:
            op = work.send(block(op))
    except StopIteration as done:
        result: T = done.value
        return result
    except BaseException:
        _interrupt(work, op)
        raise


async def wait[T](work: Work[T]) -> T:
    op = None
    try:
        op = work.send(None)
        while True:
            op = work.send(await outcome_of(op))
    except StopIteration as done:
        result: T = done.value
        return result
    except BaseException:
        _interrupt(work, op)
        raise


def _interrupt(work: Work[object], op: Op | None) -> None:
    if op is not None:
        op.cancel()
    work.close()


def block(op: Op, timeout: float = FOREVER) -> Any:
    """Returns the outcome, or None after ``timeout`` seconds. The caller cancels an operation that has not ended."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        gevent = sys.modules["gevent"]
        # The hub runs signal handlers, and cannot switch away from itself.
        if (hub := gevent.get_hub()) is not gevent.getcurrent():
            return _block_greenlet(gevent, hub, op, timeout)
    return op.wait(threading.current_thread() is threading.main_thread(), timeout)


def _block_greenlet(gevent: Any, hub: Any, op: Op, timeout: float) -> Any:
    process = runtime.current()
    if (inbox := process.inboxes.get(hub)) is None:
        # A started watcher is never freed, nor is its hub. Close the ports of the hubs whose threads have ended.
        for other in process.inboxes.keyrefs():
            if getattr(ended := other(), "dead", False):
                process.inboxes.pop(ended, None)
        inbox = process.inboxes[hub] = Inbox()
        watcher, watched = hub.loop.io(inbox.port.fileno(), 1), weakref.ref(inbox)
        # A forked child keeps the hub, and must leave the port to the parent.
        watcher.start(lambda: it.drain() if (it := watched()) and process.pid == os.getpid() else watcher.stop())
    waiter = gevent.hub.Waiter(hub)
    cancel = inbox.post(op, waiter.switch)
    try:
        return waiter.get() if timeout >= FOREVER else gevent.with_timeout(timeout, waiter.get, timeout_value=None)
    finally:
        cancel()


async def outcome_of(op: Op) -> Any:
    future = (loop := asyncio.get_running_loop()).create_future()
    cancel = on_loop(loop, op, partial(wake, future))
    try:
        return await future
    except BaseException:
        cancel()
        # A traceback must not keep an undelivered grant alive, or it would not be rolled back.
        del future
        raise


def on_loop(loop: asyncio.AbstractEventLoop, op: Op, callback: Callback) -> Cancel:
    """Starts the operation, and passes its outcome to ``callback`` on the loop. Call it on that loop."""
    process = runtime.current()
    if (inbox := process.inboxes.get(loop)) is None:
        inbox = Inbox()
        try:
            contextvars.Context().run(loop.add_reader, inbox.port.fileno(), inbox.drain)
            # Only the loop owns it. Closing the loop then frees its pending tasks, and rolls back their grants.
            process.inboxes[loop] = weakref.proxy(inbox)
        except NotImplementedError:
            # The default loop on Windows cannot watch a socket.
            inbox = process.inboxes[loop] = process.worker
    return inbox.post(op, partial(post, loop, callback) if inbox is process.worker else callback)


def post(loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *arguments: object) -> None:
    """Calls back on the loop, unless it is closed. Thread-safe."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(callback, *arguments)


def wake(waiter: asyncio.Future[Any], result: object = None) -> None:
    """Resolves a future unless it is done. Call on its loop."""
    if not waiter.done():
        waiter.set_result(result)
