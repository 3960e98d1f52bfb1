"""Imports grpc with fork support enabled. The rest of the package must import it from here."""

import importlib
import os
from typing import Any

# grpc reads this variable at import time, and pauses its threads for a fork only if it is set.
_FORK_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"
_is_ours = _FORK_SUPPORT not in os.environ
if _is_ours:
    os.environ[_FORK_SUPPORT] = "1"
import grpc  # noqa: E402

if _is_ours:
    del os.environ[_FORK_SUPPORT]

__all__ = ["can_fork", "grpc"]

_cygrpc: Any = importlib.import_module("grpc._cython.cygrpc")


def can_fork() -> bool:
    """Whether grpc's fork support is enabled. It may be off if grpc was imported before this package."""
    is_enabled = getattr(_cygrpc, "is_fork_support_enabled", None)
    return is_enabled is None or bool(is_enabled())


def _patch_consecutive_forks() -> None:
    """Works around a race in grpc between consecutive forks.

    A paused thread registers as active only when it resumes, and does not check for a new fork. That fork does not wait
    for it, finds it running and skips its handlers, so the child aborts or hangs. The patch makes the thread check
    again after registering, so it is either waited for or paused.
    """
    pause = getattr(_cygrpc, "block_if_fork_in_progress", None)
    state: Any = getattr(_cygrpc, "_fork_state", None)
    if pause is None or not hasattr(state, "fork_in_progress"):
        return

    def pause_while_forking(*args: Any) -> None:
        pause(*args)
        while state.fork_in_progress:
            pause(*args)

    _cygrpc.block_if_fork_in_progress = pause_while_forking


if can_fork():
    _patch_consecutive_forks()
