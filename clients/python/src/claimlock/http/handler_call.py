"""Tracks a call of the handler, for the adapters that make it themselves."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from .._core.effect import refused_by
from .guard import Execution


@contextmanager
def running(execution: Execution[Any, Any] | None, handler: object, claimed_here: bool) -> Iterator[None]:
    """Surrounds a call of the handler. If it directly follows the claim, a busy ``@locked`` frees the key."""
    if execution is None:
        yield
        return
    call = execution.handlers.start()
    execution.handlers.body.expect(handler)
    execution.started, execution.rejected = True, False
    try:
        yield
    except Exception as error:
        # Freeing the key would discard an earlier attempt's checkpoint.
        if claimed_here and refused_by(handler, error) and not execution.claim.checkpoint:
            execution.rejected = True
        raise
    finally:
        execution.handlers.running.discard(call)
