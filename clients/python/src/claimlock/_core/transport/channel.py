"""A gRPC channel and its calls. Only this module and :mod:`.stream` make grpc calls.

It uses grpc's synchronous API, with futures that wake the core's loop. Unlike grpc.aio, that API supports forking, and
it does not conflict with an application that uses grpc.aio on its own loops.
"""

import asyncio
import operator
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from ...errors import CallFailed, DeadlineExceeded, Unavailable
from ...v1 import coordination_pb2 as pb
from ..util import clock
from ..util.forks import grpc
from . import failure, stream
from .endpoints import Endpoint
from .limiter import Limiter
from .poller import Poller
from .stream import Stream, post, wake

MAX_MESSAGE = 80 * 1024 * 1024
"""Fits the largest response that a server can be configured to store."""
_SERVICE = "claimlock.v1.CoordinationService"
_RESPONSE_TYPES: dict[str, type[Message]] = {
    "Claim": pb.ClaimResponse,
    "RenewClaim": pb.RenewClaimResponse,
    "Complete": pb.CompleteResponse,
    "Abandon": pb.AbandonResponse,
    "AcquireLock": pb.AcquireLockResponse,
    "RenewLock": pb.RenewLockResponse,
    "ReleaseLock": pb.ReleaseLockResponse,
    "WatchLock": pb.WatchLockResponse,
}
_STREAM_RESPONSE_TYPES: dict[str, type[Message]] = {
    "KeepAlive": pb.KeepAliveResponse,
    "Pipeline": pb.PipelineResponse,
}
_OPTIONS = (
    # Detect a dead server within five seconds, but tolerate a two-second interpreter stall. All pings share one
    # timeout, because any outstanding ping blocks keepalive pings. Pings are sent only while a call or stream is open,
    # so an idle client causes no traffic.
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 2500),
    ("grpc.http2.ping_timeout_ms", 2500),
    ("grpc.keepalive_permit_without_calls", 0),
    ("grpc.http2.max_pings_without_data", 0),
    # Despite its name, this is the connect timeout.
    ("grpc.min_reconnect_backoff_ms", 3000),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
    # Do not share connections or backoff state with other channels in the process.
    ("grpc.use_local_subchannel_pool", 1),
    # Retries belong to the call module, so ignore retry policies from DNS.
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_send_message_length", MAX_MESSAGE),
    ("grpc.max_receive_message_length", MAX_MESSAGE),
)
_READY = grpc.ChannelConnectivity.READY.value[0]
_serialized = operator.methodcaller("SerializeToString")
# Durations are in seconds. If grpc does not enforce its deadline, the call is cancelled within this time.
_GRACE = 1.0
# A cancellation this close to the deadline is a timeout. An earlier one is a reset, which is retried.
_DEADLINE_MARGIN = 0.1
# A channel gets this long to connect, even if calls with short deadlines time out meanwhile.
_CONNECT_TIME = 2.0
# Closing blocks the loop until grpc has finished cancelled calls, so an unused channel is closed after a delay.
_CLOSE_DELAY = 1.0

type Metadata = tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class Route:
    """Where and how a channel connects."""

    endpoint: Endpoint
    target: str
    credentials: grpc.ChannelCredentials | None


class Channel:
    """A channel with its own connection, which opens on the first call. Use only on the core's loop."""

    def __init__(
        self,
        route: Route,
        capacity: int,
        more_options: tuple[tuple[str, int], ...] = (),
        limiter: Limiter | None = None,
    ) -> None:
        self.route = route
        self.capacity = capacity
        """How many more waiters the channel accepts."""
        self.has_failed = False
        """Whether another connection might work better."""
        self.has_responded = False
        self.was_refused = False
        """Whether its first connection failed promptly, unlike one to a frozen server."""
        self.is_retired = False
        self._limiter = limiter
        self._is_closed = False
        self._users = 0
        self._deadlines: dict[asyncio.Future[None], float] = {}
        self._backstop: asyncio.TimerHandle | None = None
        self._poller = Poller()
        self._loop = asyncio.get_running_loop()
        self._created_at = self._loop.time()
        # The authority is also the name that TLS sends and verifies, whichever address the target has.
        options = (*_OPTIONS, *more_options, ("grpc.default_authority", route.endpoint.authority))
        if route.credentials is None:
            self._channel = grpc.insecure_channel(route.target, options)
        else:
            self._channel = grpc.secure_channel(route.target, route.credentials, options)
        stream.register_fork_hooks()
        self._calls: dict[str, Any] = {
            name: self._channel.unary_unary(f"/{_SERVICE}/{name}", _serialized, response.FromString)
            for name, response in _RESPONSE_TYPES.items()
        }

    def is_disconnected(self) -> bool:
        """Whether the connection has ended or received GOAWAY. grpc would reconnect to the same address."""
        # The public API for this polls on a thread. The private one is inaccessible if the application wraps channels.
        check = getattr(getattr(self._channel, "_channel", None), "check_connectivity_state", None)
        return self.has_responded and check is not None and check(False) != _READY

    async def call(self, name: str, message: Message, metadata: Metadata, deadline: float) -> Any:
        """Makes one attempt. ``deadline`` is on the loop's clock.

        Raises:
            CallFailed: the attempt failed.
        """
        loop = self._loop
        ended = loop.create_future()
        # grpc adds the timeout to time.time(), and compares the sum with the real clock.
        timeout = None if clock.is_wall_clock_fake() else deadline - loop.time()
        rpc = self._calls[name].future(message, timeout=timeout, metadata=metadata)
        timer = loop.call_at(deadline, wake, ended) if timeout is None else None
        self._deadlines[ended] = deadline
        self._backstop = self._backstop or loop.call_later(_GRACE / 2, self._end_overdue)

        def on_done(_: object) -> None:
            post(loop, wake, ended)
            self._poller.release()

        self._poller.acquire()
        rpc.add_done_callback(on_done)
        self._users += 1
        try:
            await ended
        except asyncio.CancelledError:
            rpc.cancel()
            raise
        finally:
            if timer is not None:
                timer.cancel()
            del self._deadlines[ended]
            self._release()
        # Only a timer wakes a call that is not done, and timers can fire a little early.
        if loop.time() >= deadline - _DEADLINE_MARGIN and not rpc.done():
            rpc.cancel()
            raise self.timed_out()
        code = rpc.code()
        if code is grpc.StatusCode.OK:
            self.has_responded = True
            return rpc.result()
        if code is grpc.StatusCode.CANCELLED and loop.time() >= deadline - _DEADLINE_MARGIN and not self._is_closed:
            raise self.timed_out()
        raise self._failure(rpc)

    def _end_overdue(self) -> None:
        """One periodic check costs less than a timer for each call."""
        overdue = self._loop.time() - _GRACE / 2
        for ended, deadline in self._deadlines.items():
            if deadline <= overdue:
                wake(ended)
        self._backstop = self._loop.call_later(_GRACE / 2, self._end_overdue) if self._deadlines else None

    def open_stream(
        self,
        name: str,
        metadata: Metadata,
        on_open: Callable[[], None],
        on_message: Callable[[Any], None],
        on_end: Callable[[Exception | None], None],
        is_needed: Callable[[], bool] = lambda: True,
    ) -> Stream[Any, Any]:
        """The callbacks are those of :class:`.Stream`."""
        start = self._channel.stream_stream(f"/{_SERVICE}/{name}", _serialized, _STREAM_RESPONSE_TYPES[name].FromString)

        def opened() -> None:
            self.has_responded = True
            on_open()

        def ended(error: Exception | None) -> None:
            self._poller.release()
            self._release()
            on_end(error)

        self._users += 1
        opening = Stream[Any, Any](
            self._loop, lambda sent: start(sent, metadata=metadata), self._failure, opened, on_message, ended, is_needed
        )
        self._poller.acquire()
        return opening

    def record(self, error: CallFailed) -> CallFailed:
        """Updates the channel's health from the error of one of its requests, and returns that error."""
        self.has_responded |= bool(error.reason)
        is_new = not self.has_responded and self._loop.time() - self._created_at < _CONNECT_TIME
        if isinstance(error, Unavailable) and error.reason not in (failure.DRAINING, failure.OVERLOADED):
            self.has_failed = True
            self.was_refused = is_new and failure.is_connect_failure(error)
        elif isinstance(error, DeadlineExceeded) and not error.reason:
            # During an overload the connection is merely busy, and replacing it would add load.
            is_busy = self._limiter is not None and self._limiter.is_active(self._loop.time())
            self.has_failed |= not (is_new or is_busy)
        return error

    def timed_out(self) -> CallFailed:
        """Records that a request got no response, and returns its error."""
        return self.record(failure.deadline_exceeded(self.route.endpoint.url))

    def _failure(self, rpc: Any) -> CallFailed:
        if self._is_closed:
            return failure.was_closed()
        details = failure.details_of(rpc.trailing_metadata() or ())
        return self.record(failure.failure(rpc.code().name, rpc.details() or "", details, self.route.endpoint.url))

    def retire(self) -> None:
        """Closes the channel once its calls and streams have ended. It must not be given new ones."""
        self.is_retired = True
        self._close_if_unused()

    def _release(self) -> None:
        self._users -= 1
        self._close_if_unused()

    def _close_if_unused(self) -> None:
        if self.is_retired and not self._users:
            self._loop.call_later(_CLOSE_DELAY, self.close)

    def close(self) -> None:
        """Cancels the channel's calls and streams."""
        if not self._is_closed:
            self._is_closed = True
            # Closing waits for the polling thread.
            self._poller.acquire()
            self._channel.close()
