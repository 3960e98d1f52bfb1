"""Lets a test choose the tokens that the Rust client would otherwise generate."""

from collections.abc import Callable

from .._native import Op

next_token: Callable[[], str] | None = None


def supplied(op: Op, count: int) -> Op:
    if source := next_token:
        op.set_tokens([source() for _ in range(count)])
    return op
