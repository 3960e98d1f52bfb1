"""The state behind a client, and its requests for claims and locks."""

import sys
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, NoReturn

from .. import outcome
from .._native import Grant
from .._values.fingerprint import to_json
from ..errors import CallFailed, LeaseLost
from ..request import Duration, LockRequest, Request
from ..settings import Settings
from . import held_lock, replies, runtime, settings_rules, tokens, waiting
from .connection import Connection
from .handles import ClaimCore, HandleRef
from .held_lock import LockCore
from .idempotency import credentials, rules
from .util.durations import seconds
from .waiting import Work, perform
lazy from ..v1 import coordination_pb2 as pb

sheds_at_once = ContextVar("claimlock_sheds_at_once", default=False)
"""Set by the middleware, whose callers must not queue while the server is overloaded."""


class Core:
    """The state behind a synchronous or asynchronous client. Each process gets its own connection."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._config = settings_rules.config_of(settings)
        # Threads may race to add an entry. A mutex could be inherited locked.
        self._connections: dict[runtime.Runtime | None, Connection] = {}

    def __reduce__(self) -> NoReturn:
        raise TypeError("cannot pickle or deep-copy a Claimlock client: create one in the other process")

    @classmethod
    def from_overrides(cls, **overrides: object) -> Core:
        """Reads settings from the environment and applies the overrides."""
        return cls(Settings.from_env().with_given(overrides))

    def connection(self) -> Connection:
        """Returns this process's connection, creating it on first use. Thread-safe."""
        process = runtime.current()
        return self._connections.get(process) or self._connections.setdefault(process, Connection(self._config))

    def close(self, timeout: Duration | None) -> None:
        limit = None if timeout is None else seconds(timeout)
        if connection := self._connections.pop(runtime.started(), None):
            waiting.run(connection.close(limit))
            runtime.flush_telemetry()

    async def close_async(self, timeout: Duration | None) -> None:
        limit = None if timeout is None else seconds(timeout)
        if connection := self._connections.pop(runtime.started(), None):
            await waiting.wait(connection.close(limit))

    async def call(self, name: str, message: Any, timeout: Duration | None) -> Any:
        """Makes a raw call with a deadline and retries."""
        request_class, response_class = getattr(pb, f"{name}Request"), getattr(pb, f"{name}Response")
        # Another message could be decoded as this one.
        if getattr(getattr(message, "DESCRIPTOR", None), "full_name", None) != request_class.DESCRIPTOR.full_name:
            raise TypeError(f"expected {name}Request, got {type(message).__name__}")
        op = self.connection().native.call(name, message.SerializeToString(), timeout)
        return response_class.FromString(await perform(op))

    async def begin(self, request: Request) -> outcome.Attempt[HandleRef[ClaimCore]]:
        """Requests a claim."""
        if isinstance(request, str):
            raise TypeError("expected a Request, got a string: write Request(key, on_lease_over=...)")
        rules.required_policy(request.on_lease_over)
        rules.check_scope(request.scope)
        if not isinstance(request.scope, str | bytes):
            raise TypeError(f"scope must be a string, not {type(request.scope).__name__}: write scope=str(user_id)")
        connection = self.connection()
        op = connection.native.begin(request, _payload(request), not sheds_at_once.get())
        reply = await perform(tokens.supplied(op, 0 if request.token else 1))
        if type(reply) is Grant:
            return outcome.Claimed(HandleRef(ClaimCore(connection, reply, request, self.settings)))
        attempt = replies.claim_refusal(reply)
        if isinstance(attempt, outcome.Replay):
            return replace(attempt, response=credentials.for_storage(request, attempt.response))
        return attempt

    def acquire(self, lock: LockRequest, wait: Duration | None) -> Work[HandleRef[LockCore]]:
        return held_lock.acquire(self.connection(), lock, wait)

    def adopt(self, ticket: str, holder: str | None, lease: Duration | None, renew: bool) -> Work[HandleRef[LockCore]]:
        return held_lock.adopt(self.connection(), ticket, holder, lease, renew)


def run_cleanup(cleanup: Work[object] | None) -> LeaseLost | None:
    """Runs the cleanup of a ``with`` block, whose call continues if this is interrupted. Returns the loss, if any."""
    try:
        if cleanup is not None and sys.is_finalizing():
            # The interpreter is closing a suspended generator. The client is closed, so the lease is left to expire.
            cleanup.close()
        elif cleanup is not None:
            waiting.run(cleanup)
    except LeaseLost as lost:
        return lost
    except CallFailed:
        pass  # No loss is known, and the lease will expire by itself.
    return None


async def wait_cleanup(cleanup: Work[object] | None) -> LeaseLost | None:
    try:
        if cleanup is not None:
            await waiting.wait(cleanup)
    except LeaseLost as lost:
        return lost
    except CallFailed:
        pass
    return None


def _payload(request: Request) -> tuple[str, bytes] | None:
    given = [name for name in ("json", "json_body", "body", "fingerprint") if getattr(request, name) is not None]
    if len(given) > 1:
        raise ValueError(f"{' and '.join(given)} are mutually exclusive")
    if request.json is not None:
        return "json_body", to_json(request.json)
    if isinstance(request.json_body, str):
        return "json_body", request.json_body.encode()
    return (given[0], getattr(request, given[0])) if given else None
