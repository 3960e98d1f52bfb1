"""Reuses grpc's polling thread for consecutive calls.

grpc starts a thread for a channel's first call, and ends it when no call is left, so sequential calls would each start
a thread. That thread runs a call's callbacks before it checks for other calls. A callback can therefore keep it alive
by waiting for the next call.
"""

import os
import threading

# In seconds. At lower request rates, starting a thread costs too little to matter.
_IDLE_TIMEOUT = 0.1

_is_forking = False
_parked: set[Poller] = set()


class Poller:
    """Counts a channel's calls and streams, and parks its polling thread while there are none."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._loop_thread = threading.get_ident()
        self._lock = threading.Lock()
        self._active = 0
        self._wakeup: threading.Lock | None = None

    def acquire(self) -> None:
        """Keeps the thread polling until :meth:`release`. Call it after starting a call, or the thread may exit."""
        with self._lock:
            self._active += 1
        self.unpark()

    def release(self) -> None:
        """In the callback of the last call, blocks the polling thread until it is unparked or times out."""
        # grpc runs the callbacks of inherited calls in a forked child.
        if os.getpid() != self._pid:
            return
        with self._lock:
            self._active -= 1
            if self._active or threading.get_ident() == self._loop_thread:
                return
            wakeup = self._wakeup = threading.Lock()
            wakeup.acquire()
        # Each side registers before checking the other, so a fork cannot miss this thread.
        _parked.add(self)
        if not _is_forking:
            wakeup.acquire(timeout=_IDLE_TIMEOUT)
        _parked.discard(self)

    def unpark(self) -> None:
        with self._lock:
            wakeup, self._wakeup = self._wakeup, None
        if wakeup is not None:
            wakeup.release()


def set_forking(is_forking: bool) -> None:
    """Disables parking during a fork, because grpc waits for its threads."""
    global _is_forking
    _is_forking = is_forking
    if is_forking:
        for poller in _parked.copy():
            poller.unpark()
