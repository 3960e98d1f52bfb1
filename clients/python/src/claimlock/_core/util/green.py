"""Adapts the client to gevent, whose monkey-patching turns its threads and grpc's into greenlets."""

import asyncio
import logging
import os
import sys
from importlib import import_module
from typing import Any

_is_adapted = False


def adapt() -> None:
    """Call on the core's thread, before its loop runs."""
    global _is_adapted
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        # Otherwise grpc polls without yielding, and an open stream blocks every greenlet.
        import_module("grpc.experimental.gevent").init_gevent()
        _hide_loop()
        _is_adapted = True
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        logging.getLogger("claimlock").warning(
            "grpc does not support eventlet: renewing a lease will freeze this process. Use gevent or threads"
        )


def _hide_loop() -> None:
    """Greenlets share their thread's running loop. Django's ORM and ``asyncio.run`` fail if they see ours."""
    greenlet = import_module("greenlet")
    ours = greenlet.getcurrent()
    hidden: asyncio.AbstractEventLoop | None = None

    def swap() -> None:
        nonlocal hidden
        visible, hidden = hidden, asyncio._get_running_loop()
        asyncio._set_running_loop(visible)

    def on_switch(event: str, greenlets: tuple[Any, Any]) -> None:
        if ours in greenlets:
            swap()
        if previous is not None:
            previous(event, greenlets)

    swap()
    previous = greenlet.settrace(on_switch)


def _after_fork_in_child() -> None:
    """grpc's own hook follows. It must not wait for gevent's thread pool, which the child does not inherit."""
    if _is_adapted:
        vars(sys.modules["grpc._cython.cygrpc"])["g_gevent_activated"] = False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
