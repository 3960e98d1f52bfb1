"""Fork-safe bidirectional gRPC streams.

grpc pauses its sender thread for a fork. If a send is in progress, that thread holds a lock that grpc needs to pause
the others. grpc gives up after five seconds, and every call in the child hangs. Sends must therefore finish first.

grpc does not pause our reader thread. At the fork, it must not be inside grpc or hold the stream's lock, or the child
would deadlock. The forking thread therefore holds that lock across the fork.
"""

import asyncio
import contextlib
import os
import queue
import threading
import weakref
from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message

from ..util import clock
from ..util.event_loop import EventLoop
from ..util.forks import grpc
from . import failure, poller

# Seconds that a fork waits for a blocked send before cancelling its stream, and then for the cancellation.
_SEND_TIMEOUT = 2.0
_CANCEL_TIMEOUT = 1.0
# Seconds that a fork waits for all stream locks, which are held only briefly.
_LOCK_TIMEOUT = 2.0
# How often to check whether the sender thread has exited.
_POLL_INTERVAL = 0.01

_lock = threading.Lock()
# Serializes concurrent forks.
_forking = threading.Lock()
_hooks_registered = False
_resumed = threading.Event()
_resumed.set()
_send_queues: weakref.WeakSet[_SendQueue[Any]] = weakref.WeakSet()
# The stream locks held across the current fork.
_locks: list[Any] = []


def register_fork_hooks() -> None:
    """Call after creating a channel, because grpc registers its fork hooks with the first one.

    Hooks registered later run earlier before a fork and later after it, so streams stay paused throughout grpc's hooks.
    """
    global _hooks_registered
    with _lock:
        was_registered, _hooks_registered = _hooks_registered, True
    if not was_registered and hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_pause, after_in_parent=_resume)


def _pause() -> None:
    _forking.acquire()
    _resumed.clear()
    poller.set_forking(True)
    with _lock:
        send_queues = list(_send_queues)
    for outgoing in send_queues:
        outgoing.quiesce()


def _resume() -> None:
    poller.set_forking(False)
    _resumed.set()
    # Not locked if the fork began before these hooks were registered.
    if _forking.locked():
        _forking.release()


def _acquire_locks() -> None:
    """Runs after grpc has paused its threads, which need the locks until then."""
    with _lock:
        send_queues = list(_send_queues)
    until = clock.monotonic() + _LOCK_TIMEOUT
    for outgoing in send_queues:
        # The lock is inaccessible if the application wraps grpc calls.
        lock = getattr(getattr(outgoing.call, "_state", None), "condition", None)
        if lock is not None and lock.acquire(timeout=max(until - clock.monotonic(), 0.0)):
            _locks.append(lock)


def _release_locks() -> None:
    """Also runs in the child, before grpc closes the inherited calls."""
    while _locks:
        _locks.pop().release()


if hasattr(os, "register_at_fork"):
    # Registered before any channel exists, so the locks are taken after grpc's pre-fork hook.
    os.register_at_fork(before=_acquire_locks, after_in_parent=_release_locks, after_in_child=_release_locks)


def reset_after_fork() -> None:
    """Resets the module state in a forked child, which has no streams."""
    global _lock, _forking, _resumed, _send_queues
    _lock, _forking = threading.Lock(), threading.Lock()
    _resumed, _send_queues = threading.Event(), weakref.WeakSet()
    _resumed.set()
    poller.set_forking(False)


class QueuedMessage[Sent: Message]:
    """A message that can be taken once, either to send it or to cancel it."""

    __slots__ = ("_message",)

    def __init__(self, message: Sent) -> None:
        self._message = [message]

    def take(self) -> Sent | None:
        # list.pop is atomic, so only one thread gets the message.
        with contextlib.suppress(IndexError):
            return self._message.pop()
        return None


class _SendQueue[Sent: Message]:
    """The request iterator that grpc's sender thread consumes."""

    def __init__(self, is_needed: Callable[[], bool]) -> None:
        self._is_needed = is_needed
        self._messages: queue.SimpleQueue[QueuedMessage[Sent] | None] = queue.SimpleQueue()
        self._idle = threading.Event()
        self._idle.set()
        self._thread: threading.Thread | None = None
        self.call: Any = None
        self.was_cancelled = False

    def put(self, message: QueuedMessage[Sent] | None) -> None:
        """None ends the stream."""
        self._messages.put(message)

    def __iter__(self) -> _SendQueue[Sent]:
        return self

    def __next__(self) -> Sent:
        self._thread = threading.current_thread()
        self._idle.set()
        while True:
            unsent = self._messages.get()
            if unsent is None:
                raise StopIteration
            message = unsent.take()
            if message is not None:
                break
        while True:
            # Each side clears its own flag before checking the other's, so a send and a fork cannot both proceed.
            self._idle.clear()
            if _resumed.is_set():
                return message
            self._idle.set()
            _resumed.wait()

    def quiesce(self) -> None:
        # With an idle stream open, grpc checks for a fork only once a second, so cancel unneeded streams.
        if not self._is_needed() or not self._wait_idle(_SEND_TIMEOUT):
            self.was_cancelled = True
            self.call.cancel()
            self._wait_idle(_CANCEL_TIMEOUT)

    def _wait_idle(self, seconds: float) -> bool:
        until = clock.monotonic() + seconds
        while not self._idle.wait(_POLL_INTERVAL):
            if self._thread is not None and not self._thread.is_alive():
                return True
            if clock.monotonic() >= until:
                return False
        return True


class Stream[Sent: Message, Received: Message]:
    """A bidirectional stream with a dedicated reader thread."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        call: Callable[[_SendQueue[Sent]], Any],
        failed: Callable[[Any], Exception],
        on_open: Callable[[], None],
        on_message: Callable[[Received], None],
        on_end: Callable[[Exception | None], None],
        is_needed: Callable[[], bool] = lambda: True,
    ) -> None:
        """The callbacks run on the loop, including ``failed``, which converts a failed grpc call to an exception.

        Only ``is_needed`` runs on the forking thread. If it returns False, the stream is cancelled.
        """
        outgoing = self._outgoing = _SendQueue[Sent](is_needed)
        self._call = outgoing.call = call(outgoing)
        with _lock:
            _send_queues.add(outgoing)
        rpc = self._call

        def why() -> Exception:
            return failure.cancelled_for_fork() if outgoing.was_cancelled else failed(rpc)

        def read() -> None:
            try:
                rpc.initial_metadata()
                if rpc.is_active():
                    post(loop, on_open)
                while True:
                    # A read in progress is still delivered, but no new read starts during a fork.
                    _resumed.wait()
                    post(loop, on_message, next(rpc))
            except StopIteration:
                post(loop, on_end, None)
            except grpc.RpcError:
                post(loop, lambda: on_end(why()))
            except Exception as error:
                post(loop, on_end, error)

        threading.Thread(target=read, name="claimlock-stream", daemon=True).start()

    def send(self, message: Sent) -> QueuedMessage[Sent]:
        unsent = QueuedMessage(message)
        self._outgoing.put(unsent)
        return unsent

    def finish(self) -> None:
        """Half-closes the stream and lets the server end it."""
        self._outgoing.put(None)

    def close(self) -> None:
        """Cancels the stream."""
        self._outgoing.put(None)
        self._call.cancel()


def post(loop: asyncio.AbstractEventLoop, work: Callable[..., object], *args: object) -> None:
    """Schedules a callback on the loop from any thread."""
    if type(loop) is EventLoop:
        return loop.post(work, *args)
    try:  # noqa: SIM105 (contextlib.suppress is slower)
        loop.call_soon_threadsafe(work, *args)
    except RuntimeError:
        pass  # The application has closed its loop.


def wake(waiter: asyncio.Future[None]) -> None:
    """Resolves a future unless it is done. Call on its loop."""
    if not waiter.done():
        waiter.set_result(None)
