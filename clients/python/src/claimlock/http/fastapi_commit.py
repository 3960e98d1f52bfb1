"""Keeps a FastAPI response from being stored until its ``yield`` dependencies have exited, because they may commit.

Since FastAPI 0.118, a route sends its response, runs the background tasks, and only then exits those dependencies.
"""

import asyncio
import logging
from functools import cache
from typing import Any

from .asgi_request import Message, Receive, Scope, Send
from .guard import EXECUTION
from .timeouts import watch_handlers

# Seconds that a response waits for background tasks.
_BACKGROUND_WAIT = 0.05
# FastAPI's private scope key for the dependencies that exit after the response.
_STACK = "fastapi_inner_astack"

_log = logging.getLogger("claimlock.http")


@cache
def watch_routes() -> None:
    """Wraps ``APIRoute.handle`` once. Further out, other middleware can hide when and how a route ends."""
    from fastapi.routing import APIRoute

    original = APIRoute.handle

    async def handle(self: APIRoute, scope: Scope, receive: Receive, send: Send) -> None:
        response = _HeldResponse(scope, send)
        try:
            await original(self, scope, receive, response.send)
        except BaseException:
            if response.is_held:
                scope[EXECUTION].commit_failed = True
            raise
        else:
            await response.flush()
        finally:
            response.cancel_timer()
            if response.sent_early is not None:
                await response.sent_early

    APIRoute.handle = handle  # type: ignore[method-assign]
    watch_handlers(APIRoute)


def _may_commit(stack: Any, status: int) -> bool:
    from fastapi import __version__

    callbacks = getattr(stack, "_exit_callbacks", None)
    # A route refuses a method before it creates the stack.
    if callbacks is None and status != 405 and [int(part) for part in __version__.split(".")[:2]] >= [0, 118]:
        _log.error("unsupported FastAPI version: %s has changed, so every route is assumed to commit late", _STACK)
        return True
    return bool(callbacks)


class _HeldResponse:
    """Withholds the end of a claimed request's response while it has open dependencies."""

    def __init__(self, scope: Scope, send: Send) -> None:
        self.is_held = False
        self.sent_early: asyncio.Task[None] | None = None
        self._scope = scope
        self._send = send
        self._messages: list[Message] = []
        self._timer: asyncio.TimerHandle | None = None

    async def send(self, message: Message) -> None:
        stack: Any = self._scope.get(_STACK)
        if message["type"] == "http.response.start" and EXECUTION in self._scope:
            self._scope[EXECUTION].started = True
            self.is_held = not self._scope[EXECUTION].commits_in_handler and _may_commit(stack, message["status"])
        if not self.is_held:
            return await self._send(message)
        self._messages.append(message)
        if message.get("more_body"):
            await self.flush()
        elif message["type"] == "http.response.body":
            self._timer = asyncio.get_running_loop().call_later(_BACKGROUND_WAIT, self._send_early)
            if stack is not None:
                stack.push(self._before_exit)

    def cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _before_exit(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.cancel_timer()
        if error is not None:
            # A background task failed. That does not change the response, but it may prevent the commit.
            _log.error(
                "a background task failed before the yield dependencies exited, so the key is uncertain; "
                "if they do not commit, set commits_in_handler=True"
            )
            self._scope[EXECUTION].commit_failed = True
            self._send_early()

    def _send_early(self) -> None:
        self._scope[EXECUTION].awaits_commit = True
        self.sent_early = self.sent_early or asyncio.create_task(self.flush())

    async def flush(self) -> None:
        messages, self._messages = self._messages, []
        for message in messages:
            await self._send(message)
