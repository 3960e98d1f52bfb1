"""Chooses a channel for each call and stream, and replaces channels that fail."""

import asyncio
import collections
import contextlib
import os
import weakref
from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message

from ...settings import Settings
from ...v1 import coordination_pb2 as pb
from ..util.event_loop import EventLoop
from . import endpoints, failure, trace
from .channel import Channel, Metadata, Route
from .credential import Credential, check_header
from .limiter import Limiter
from .stream import Stream, post
from .tls import TlsFiles
from .wire import wait_of

# The server allows 1,000 concurrent calls per connection, and a proxy may allow only 100. Waiters must leave capacity
# for the call that would unblock them, so beyond the first limit they use dedicated connections, each up to the second
# limit.
_MAX_PRIMARY_WAITERS = 50
_MAX_WAITERS = 900
# Dedicated waiter connections close when idle.
_WAITER_OPTIONS = (("grpc.client_idle_timeout_ms", 30_000),)
# Limits reconnects while every server fails. The rate is per endpoint.
_CONNECTS_PER_SECOND = 2
ACQUISITIONS = ("Claim", "AcquireLock")
RENEWALS = ("RenewClaim", "RenewLock")
# Seconds for which renewals use the primary channel after the server has refused their own connection.
_SHARE_FOR = 10.0
# Lets the server end long requests with DRAINING before a proxy times them out.
_RESUMABLE = (("claimlock-resumable", "true"),)
# Makes it end them with OK instead, because gRPC instrumentation would record every rotation as an error.
_DRAIN_OK = (("claimlock-drain-ok", "true"),)


class ChannelConfig:
    """Validated connection settings."""

    def __init__(self, settings: Settings) -> None:
        self.endpoints = endpoints.parse(settings.endpoint)
        self.tls = TlsFiles(settings) if self.endpoints[0].is_tls else None
        self.credential = Credential(settings)
        self.use_pipeline = settings.pipeline
        self.load_shedding = settings.load_shedding
        self.traceparent = check_header("traceparent", settings.traceparent)


class Transport:
    """A primary channel, one for renewals, and overflow channels for waiters. Use only on the core's loop.

    grpc would reconnect to the same address with the same certificates. Instead, a failure retires the channels, and
    new ones connect to the next address.
    """

    def __init__(self, config: ChannelConfig, loop: EventLoop) -> None:
        self.config = config
        self.limiter = Limiter() if config.load_shedding else None
        self.is_closed = False
        self.other_calls = 0
        """Calls in progress, unary or pipelined, except renewals."""
        self._loop = loop
        self._pid = os.getpid()
        self._round_robin = endpoints.RoundRobin(config.endpoints)
        self._channels: list[Channel] = []
        self._renewals: Channel | None = None
        self._share_until = 0.0
        self._retired: weakref.WeakSet[Channel] = weakref.WeakSet()
        self._tls_generation = self._latest_tls_generation()
        self._connecting: asyncio.Task[None] | None = None
        # The times of the latest connects, oldest first.
        limit = _CONNECTS_PER_SECOND * len(config.endpoints)
        self._connects = collections.deque([float("-inf")] * limit, limit)

    def __del__(self) -> None:
        # grpc keeps a channel until it is closed. Dependencies may already be gone at interpreter shutdown.
        with contextlib.suppress(Exception):
            if not self.is_closed and self._pid == os.getpid():
                for channel in self._current():
                    post(self._loop, channel.close)

    @property
    def primary(self) -> Channel:
        """Exists once :meth:`ready` has returned."""
        return self._channels[0]

    def _current(self) -> list[Channel]:
        return self._channels if self._renewals is None else [*self._channels, self._renewals]

    def renewal_channel(self) -> Channel:
        """Opens on first use. Other calls cannot exhaust its streams, flow-control window, socket or polling thread."""
        if self._renewals is None and self._loop.time() >= self._share_until:
            self._renewals = Channel(self.primary.route, 0)
        return self._renewals or self.primary

    async def pace(self) -> None:
        """Call before new work. Raises ``CallFailed`` if the client is closed by the time of its turn."""
        await self._loop.pace()
        if self.is_closed:
            raise failure.was_closed()

    async def ready(self, deadline: float | None = None) -> None:
        """Creates or replaces the channels if necessary. It waits for name resolution, but not for a connection.

        Raises:
            CallFailed: the client was closed or the deadline has passed.
        """
        if self._renewals is not None and self._renewals.was_refused and self.primary.has_responded:
            # The server may be at its connection limit, so keep the connection that works.
            self._retire(self._renewals)
            self._renewals, self._share_until = None, self._loop.time() + _SHARE_FOR
        if self._connecting is None and not self.is_closed and self._needs_new_channel():
            self._connecting = trace.detached(self._loop.create_task, self._connect())
        if (connecting := self._connecting) is not None:
            await asyncio.wait([connecting], timeout=None if deadline is None else deadline - self._loop.time())
            if connecting.done():
                connecting.result()
        if self.is_closed:
            raise failure.was_closed()
        if not self._channels or (deadline is not None and deadline <= self._loop.time()):
            raise failure.deadline_exceeded(",".join(endpoint.url for endpoint in self.config.endpoints))

    def _needs_new_channel(self) -> bool:
        if not self._channels or self._tls_generation != self._latest_tls_generation():
            return True
        for channel in self._current():
            # Waiter channels disconnect when they are idle.
            if channel.has_failed or (channel in (self._channels[0], self._renewals) and channel.is_disconnected()):
                return self._loop.time() - self._connects[0] >= 1.0
        return False

    async def _connect(self) -> None:
        try:
            endpoint, target = await self._round_robin.next()
        finally:
            self._connecting = None
        if self.is_closed:
            return
        if (tls := self.config.tls) is not None:
            tls.reload()
        route = Route(endpoint, target, tls.credentials() if tls else None)
        primary = Channel(route, _MAX_PRIMARY_WAITERS, limiter=self.limiter)
        for channel in self._current():
            self._retire(channel)
        self._channels, self._renewals, self._share_until = [primary], None, 0.0
        self._tls_generation = self._latest_tls_generation()
        self._connects.append(self._loop.time())

    def _retire(self, channel: Channel) -> None:
        channel.retire()
        self._retired.add(channel)

    def _latest_tls_generation(self) -> int:
        return 0 if self.config.tls is None else self.config.tls.generation

    @property
    def identity_generation(self) -> int:
        """Increases when calls start to use a new credential or certificate."""
        return self.config.credential.generation + self._tls_generation

    def reload_identity(self) -> int:
        """Reloads the credential and certificate files. Returns the generation that the next call will use."""
        self.config.credential.reload()
        if self.config.tls is not None:
            self.config.tls.reload()
        return self.config.credential.generation + self._latest_tls_generation()

    async def call(self, name: str, message: Message, deadline: float, *, is_probe: bool = False) -> Any:
        """Makes one attempt. ``deadline`` is on the loop's clock. A probe tests the primary channel.

        Raises:
            CallFailed: the attempt failed.
        """
        await self.ready(deadline)
        metadata = self._metadata() + trace.context(self.config.traceparent)
        # An idle primary channel is faster than a new connection.
        if name in RENEWALS and self.other_calls and not is_probe:
            return await self.renewal_channel().call(name, message, metadata, deadline)
        if wait_of(message) <= 0:
            return await self.primary.call(name, message, metadata, deadline)
        channel = self._waiter_channel()
        channel.capacity -= 1
        try:
            response = await channel.call(name, message, metadata + _DRAIN_OK, deadline)
        finally:
            channel.capacity += 1
        # An outcome that this client does not know still counts toward the size.
        if name in ACQUISITIONS and not response.ByteSize():
            raise failure.drained(channel.route.endpoint.url)
        return response

    def _waiter_channel(self) -> Channel:
        for channel in self._channels:
            if channel.capacity > 0:
                return channel
        self._channels.append(Channel(self.primary.route, _MAX_WAITERS, _WAITER_OPTIONS))
        return self._channels[-1]

    def _metadata(self) -> Metadata:
        return _RESUMABLE + self.config.credential.metadata

    def _open_stream(self, channel: Channel, name: str, *callbacks: Any) -> Stream[Any, Any]:
        """A stream serves many requests, so it ignores the current span."""
        metadata = self._metadata() + _DRAIN_OK + trace.detached(trace.context, self.config.traceparent)
        return trace.detached(channel.open_stream, name, metadata, *callbacks)

    def open_keep_alive(
        self,
        channel: Channel,
        on_open: Callable[[], None],
        on_message: Callable[[pb.KeepAliveResponse], None],
        ended: Callable[[Exception | None], None],
    ) -> Stream[pb.KeepAliveRequest, pb.KeepAliveResponse]:
        """Opens a KeepAlive stream. The callbacks run on the loop."""
        return self._open_stream(channel, "KeepAlive", on_open, on_message, ended)

    def open_pipeline(
        self,
        on_open: Callable[[], None],
        on_message: Callable[[pb.PipelineResponse], None],
        ended: Callable[[Exception | None], None],
        is_needed: Callable[[], bool],
    ) -> Stream[pb.PipelineRequest, pb.PipelineResponse]:
        """Opens a Pipeline stream on the primary channel."""
        return self._open_stream(self.primary, "Pipeline", on_open, on_message, ended, is_needed)

    def close(self) -> None:
        """Closes all channels and cancels their calls."""
        self.is_closed = True
        for channel in (*self._current(), *self._retired):
            channel.close()
