"""Tokens that a test knows."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Iterator

from .._core import acquisition

__all__ = ["fixed_tokens"]


@contextlib.contextmanager
def fixed_tokens(*tokens: str) -> Iterator[list[str]]:
    """Has claims and locks asked for with these tokens, in turn, then with ``fixed-token-0000000001`` and so on, in
    place of random ones. Yields those that were given out. For all clients of the process.

    A token is good for one grant: a test that asks twice with one gets the answer to a repeated call.
    """
    given: list[str] = []
    counted = (f"fixed-token-{number:010}" for number in itertools.count(1))
    coming = itertools.chain(tokens, counted)
    lock = threading.Lock()

    def next_token() -> str:
        with lock:
            token = next(coming)
            given.append(token)
            return token

    made, acquisition.new_token = acquisition.new_token, next_token
    try:
        yield given
    finally:
        acquisition.new_token = made
