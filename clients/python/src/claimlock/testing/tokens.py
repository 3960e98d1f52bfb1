"""Deterministic tokens for tests."""

import contextlib
import itertools
import threading
from collections.abc import Iterator

from .._core import tokens as source

__all__ = ["fixed_tokens"]


@contextlib.contextmanager
def fixed_tokens(*tokens: str) -> Iterator[list[str]]:
    """Makes all clients in the process use these tokens in order, then ``fixed-token-0000000001`` and so on.

    Yields the list of tokens issued. A token is valid for one grant: the server treats its reuse as a retry.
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

    made, source.next_token = source.next_token, next_token
    try:
        yield given
    finally:
        source.next_token = made
