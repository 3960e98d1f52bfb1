"""The core's background thread. Each process has one.

At a fork, grpc pauses its own threads, and fails if another thread is inside grpc. This thread makes all calls, so it
is paused too. The parent then resumes. The child starts a new runtime and never uses or frees the inherited one.

Sending a Claim from the caller's event loop would save CPU. But if that loop blocked before reading the reply, nothing
would renew the grant, and its key could become uncertain before the work had started.
"""

import asyncio
import atexit
import contextlib
import functools
import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from .transport import stream, trace
from .util import green
from .util.event_loop import EventLoop
from .util.forks import can_fork
from .util.job import Job

log = logging.getLogger("claimlock")

# Seconds that a fork waits for the thread to pause. The thread never blocks for long.
_PAUSE_TIMEOUT = 5.0
# Seconds that process exit or client close waits for releases, and for results that are not stored yet.
CLOSE_TIMEOUT = 2.0
COMPLETION_TIMEOUT = 10.0


class Closable(Protocol):
    """A resource that is closed at process exit."""

    pid: int

    async def close(self) -> None: ...


class Runtime:
    """The loop and its thread."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        # Bypass the application's event loop policy, for consistent behaviour.
        self.loop = EventLoop()
        self.lock = threading.Lock()
        """Guards per-process initialization."""
        self._resumed = threading.Event()
        self.thread = threading.Thread(target=self._run, name="claimlock", daemon=True)

    def _run(self) -> None:
        green.adapt()
        self.loop.run_forever()

    def submit[T](self, make: Callable[[], Coroutine[Any, Any, T]], on_done: Callable[[], object]) -> Job[T]:
        """Starts a coroutine on the loop, in the caller's context."""
        if threading.current_thread() is self.thread:
            raise RuntimeError("calling the client from its background thread would deadlock")
        return Job(self.loop, make, on_done)

    def run[T](self, make: Callable[[], Coroutine[Any, Any, T]], *, cancel: bool = True) -> T:
        """Runs a coroutine on the loop and blocks. With ``cancel``, an exception such as KeyboardInterrupt stops it."""
        pending = threading.Lock()
        pending.acquire()
        job = self.submit(make, pending.release)
        try:
            pending.acquire()
        except BaseException:
            if cancel:
                job.cancel()
            raise
        else:
            return job.result()
        finally:
            # A traceback must not keep an undelivered grant alive, or it would not be released.
            del job

    async def wait[T](self, make: Callable[[], Coroutine[Any, Any, T]], *, cancel: bool = True) -> T:
        """Runs a coroutine on the loop and awaits it. With ``cancel``, cancellation propagates to it."""
        loop = asyncio.get_running_loop()
        ended: asyncio.Future[None] = loop.create_future()
        job = self.submit(make, functools.partial(stream.post, loop, stream.wake, ended))
        try:
            await ended
        except asyncio.CancelledError:
            if cancel:
                job.cancel()
            raise
        else:
            return job.result()
        finally:
            del job

    def post(self, work: Callable[[], object]) -> None:
        """Schedules a callback on the loop. Safe to call from any thread and from finalizers."""
        self.loop.post(work)

    def pause(self) -> None:
        self._resumed.clear()
        paused = threading.Event()

        def block() -> None:
            paused.set()
            self._resumed.wait()

        self.loop.post(block)
        if not paused.wait(_PAUSE_TIMEOUT):
            log.warning("forking during a claimlock call: the child may not be able to use grpc")

    def resume(self) -> None:
        self._resumed.set()


_lock = threading.Lock()
_current: Runtime | None = None
_open: weakref.WeakSet[Closable] = weakref.WeakSet()
# Keeps objects inherited from the parent alive, so that their destructors never run in the child.
_inherited: list[object] = []
_was_warned = False


def current() -> Runtime:
    """Returns this process's runtime, starting it on first use."""
    global _current
    found = _current
    if found is not None and found.pid == os.getpid():
        return found
    with _lock:
        if _current is not None and _current.pid == os.getpid():
            return _current
        _inherited.append(_current)
        created = _current = Runtime()
    # Under gevent this switches greenlets, which would deadlock on a lock that was created before patching.
    trace.detached(created.thread.start)
    _register_worker_finalizer()
    return created


def close_at_exit(closable: Closable) -> None:
    """Closes the resource at process exit, unless it is garbage-collected first."""
    with _lock:
        _open.add(closable)


def _before_fork() -> None:
    global _was_warned
    running = _current
    if running is None or running.pid != os.getpid() or threading.current_thread() is running.thread:
        return
    if not can_fork() and not _was_warned:
        _was_warned = True
        log.warning(
            "forking after using claimlock, but grpc was imported before claimlock without fork support: "
            "the child may hang. Set GRPC_ENABLE_FORK_SUPPORT=1, or import claimlock first"
        )
    running.pause()


def _after_fork_in_parent() -> None:
    if _current is not None:
        _current.resume()


def _after_fork_in_child() -> None:
    global _lock, _current, _open
    _inherited.extend((_current, _lock, _open, list(_open)))
    _lock, _current, _open = threading.Lock(), None, weakref.WeakSet()
    stream.reset_after_fork()


def at_exit() -> None:
    """Closes this process's clients, with a bounded wait."""
    running = _current
    if running is None or running.pid != os.getpid() or not running.thread.is_alive():
        return
    with _lock:
        closables = [closable for closable in _open if closable.pid == os.getpid()]

    async def close() -> None:
        await asyncio.gather(*(closable.close() for closable in closables), return_exceptions=True)

    if closables:
        closed = threading.Event()
        with contextlib.suppress(Exception):
            running.submit(close, closed.set)
            closed.wait(COMPLETION_TIMEOUT + 0.5)


def _register_worker_finalizer() -> None:
    """multiprocessing workers exit without running ``atexit`` handlers."""
    processes = sys.modules.get("multiprocessing.process")
    if processes is not None and processes.parent_process() is not None:
        from multiprocessing import util

        util.Finalize(None, at_exit, exitpriority=-100)


atexit.register(at_exit)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
