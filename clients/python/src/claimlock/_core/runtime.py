"""What all clients in a process share, and what happens to it at a fork or at exit.

A forked child starts afresh. It closes the connections that it inherits, so that the server notices if the parent dies.
"""

import atexit
import contextlib
import logging
import os
import sys
import threading
import weakref
from functools import partial
from typing import Protocol

from .. import _native
from . import telemetry, trace
from .background import Inbox, Worker

_log = logging.getLogger("claimlock")


class Closable(Protocol):
    """A resource that is closed at process exit."""

    def start_closing(self) -> None:
        """Does not wait, so that all resources share the time limits."""

    def finish_closing(self) -> None: ...


class Runtime:
    """The threads that do not depend on a caller. A slow log handler or span exporter delays only the second."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.worker = Worker("claimlock")
        self.telemetry = Worker("claimlock-telemetry", telemetry.emit, capacity=8192)
        self.inboxes: weakref.WeakKeyDictionary[object, Inbox] = weakref.WeakKeyDictionary()
        """By asyncio loop or gevent hub."""
        self._open: weakref.WeakKeyDictionary[Closable, None] = weakref.WeakKeyDictionary()

    def close_at_exit(self, closable: Closable) -> None:
        """Closes the resource at process exit, unless it is garbage-collected first."""
        self._open[closable] = None

    def close_all(self) -> None:
        closables = [closable for ref in self._open.keyrefs() if (closable := ref())]
        for closable in closables:
            closable.start_closing()
        for closable in closables:
            closable.finish_closing()
        self.flush_telemetry()

    def flush_telemetry(self) -> None:
        # The worker may not have reported a loss that its holder has already seen.
        telemetry.flush(self.worker)
        telemetry.flush(self.telemetry)


# Threads may race to add an entry. A mutex could be inherited locked.
_by_pid: dict[int, Runtime] = {}
# Keeps the parent's objects alive, so that their descriptors are not reused while a hub still watches them.
_inherited: list[Runtime] = []


def started() -> Runtime | None:
    return _by_pid.get(os.getpid())


def current() -> Runtime:
    """Returns this process's runtime, starting it on first use."""
    if (found := _by_pid.get(pid := os.getpid())) is None:
        created = Runtime()
        if (found := _by_pid.setdefault(pid, created)) is created:
            _start(created)
    return found


def _start(runtime: Runtime) -> None:
    # OpenTelemetry's instrumentation of threads would give them the caller's span.
    trace.detached(_start_thread, runtime.worker.thread)
    trace.detached(_start_thread, runtime.telemetry.thread)
    # multiprocessing workers exit without running the handlers that they inherit.
    processes = sys.modules.get("multiprocessing.process")
    if processes is not None and processes.parent_process() is not None:
        from multiprocessing import util

        util.Finalize(None, at_exit, exitpriority=-100)
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        _log.warning("eventlet is not supported: each call blocks every green thread. Use gevent or threads")


def _start_thread(thread: threading.Thread) -> None:
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading") or sys.modules["gevent"].get_hub().main_hub:
        return thread.start()

    def host() -> None:
        thread.start()
        thread.join()

    # It would be a greenlet of this native thread, which may idle in gevent's pool or end, and then never run it.
    monkey.get_original("_thread", "start_new_thread")(host, ())


def at_exit() -> None:
    """Closes this process's clients, with a bounded wait."""
    if runtime := started():
        runtime.close_all()


def flush_telemetry() -> None:
    if runtime := started():
        runtime.flush_telemetry()


def _divert_from_worker(record: logging.LogRecord) -> bool:
    """A log filter. The worker reports losses and continues calls, so it must not wait for a handler."""
    runtime = started()
    if runtime is None or threading.current_thread() is not runtime.worker.thread:
        return True
    runtime.telemetry.call_soon(partial(_log.handle, record))
    return False


def _after_fork_in_child() -> None:
    for descriptor in _native.after_fork_in_child():
        # The parent may be a daemon that has closed all of its descriptors.
        with contextlib.suppress(OSError):
            os.close(descriptor)
    _inherited.extend(_by_pid.values())
    _by_pid.clear()


_log.addFilter(_divert_from_worker)
atexit.register(at_exit)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_native.before_fork, after_in_parent=_native.after_fork_in_parent, after_in_child=_after_fork_in_child
    )
