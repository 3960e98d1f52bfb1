"""Keeps other processes from taking a port while its server is down."""

import socket
import sys
from contextlib import ExitStack


def reserve_port(stack: ExitStack) -> int:
    """Returns a port that the kernel assigns to nobody else until ``stack`` closes.

    The port is bound but not listening, so it refuses connections until a server listens on it with ``SO_REUSEADDR``.
    Only Linux allows that. Other systems get 0, which lets the server choose.
    """
    if sys.platform != "linux":
        return 0
    holder = stack.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("", 0))
    return int(holder.getsockname()[1])
