"""Renews all of a client's leases over one KeepAlive stream. Runs on the core's loop.

Each lease's ``Renewer`` schedules its renewals. The stream opens on the first one, matches responses to requests and
forwards loss notifications. If it is down or unresponsive, renewals fall back to unary RPCs.

The stream is replaced when the server drains it, which is routine, and when it breaks, stops responding or cannot
reach the store. Only a broken stream ends ``end_on_close`` leases.
"""

import asyncio
import enum
import logging
import random
from collections.abc import Awaitable, Callable, Iterator

from google.protobuf import duration_pb2

from ...errors import CallFailed, Loss, Unauthenticated, Unavailable
from ...v1 import coordination_pb2 as pb
from ..transport import failure
from ..transport.call import ATTEMPT_TIMEOUT, MAX_BACKOFF, Backoff
from ..transport.channel import Channel
from ..transport.stream import Stream
from ..transport.transport import Transport
from ..transport.wire import FOREVER, from_wire, loss
from .lease import LeaseEvents, Renewal, Renewed

log = logging.getLogger("claimlock")

# Durations are in seconds. Client and server each detect a dead connection by pings, up to this far apart.
_DETECTION_SKEW = 3.0
# Time allowed for moving a lease to a new stream.
_REATTACH_TIMEOUT = 2.0
# A stream is replaced if it is silent for this long while a response is due.
_RESPONSE_TIMEOUT = ATTEMPT_TIMEOUT
# A stream is not replaced before this age, because each new stream renews all leases.
_MIN_STREAM_AGE = 1.0
# A stream without leases is closed after this time.
_IDLE_TIMEOUT = 30.0
# Delay before reopening a rejected stream, for example behind a proxy. Also the maximum backoff for streams that
# open but never respond.
_REOPEN_DELAY = 60.0
# A half-closed stream is cancelled if the server has not ended it within this time.
_CLOSE_TIMEOUT = 10.0


class Lease:
    """A lease's state on the stream."""

    def __init__(self, ref: pb.LeaseRef, lease: duration_pb2.Duration | None, end_on_close: float | None) -> None:
        self.ref = ref
        self.key = key_of(ref)
        self.lease = lease
        """The duration that each renewal requests."""
        self.end_on_close = end_on_close
        """For an ``end_on_close`` lease, the lock delay that follows a disconnect. Otherwise None."""
        self.events = LeaseEvents()
        self.was_requested = False
        self.is_detached = False
        self.is_disconnected = False
        """Whether this ``end_on_close`` lease lost its stream and has not been renewed on another."""
        self.bound_to: set[int] = set()
        """The numbers of the streams that could end this ``end_on_close`` lease by breaking."""
        self.was_bound = False

    def grace_period(self) -> float:
        """How long the lease is considered held after the client sees its stream break.

        It is limited to the time in which there can be no other holder, and to the reattach timeout. The rest of the
        lock delay is left for stopping the work.
        """
        return min(max((self.end_on_close or 0.0) - _DETECTION_SKEW, 0.0), _REATTACH_TIMEOUT)


def key_of(ref: pb.LeaseRef) -> bytes:
    """Identifies a lease by name and token. Omits the tenant, which the server may fill in."""
    of = ref.lock if ref.WhichOneof("kind") == "lock" else ref.claim
    return (ref.WhichOneof("kind") or "").encode() + of.SerializeToString(deterministic=True)


class _Leases:
    """Leases by key, each with the number of its last stream. Acquiring twice with one token shares a key."""

    def __init__(self) -> None:
        self._members: dict[bytes, dict[Lease, int | None]] = {}

    def __bool__(self) -> bool:
        return bool(self._members)

    def put(self, lease: Lease, on: int | None) -> None:
        members = self._members.setdefault(lease.key, {})
        members[lease] = on if on is not None else members.get(lease)

    def remove(self, lease: Lease, stream: int) -> bool:
        """Removes a lease. Returns whether its key should now be detached from this stream."""
        members = self._members.get(lease.key)
        if members is None:
            return False
        was_on = stream in members.values()
        members.pop(lease, None)
        if members:
            return False
        del self._members[lease.key]
        return was_on

    def lost(self, key: bytes, loss: Loss) -> None:
        for lease in self._members.pop(key, ()):
            lease.events.lost = loss
            lease.events.wake()

    def move_to(self, stream: int) -> None:
        """Triggers a renewal of each lease that is not on this stream."""
        for members in self._members.values():
            for lease, on in members.items():
                if on != stream:
                    lease.events.renew = True
                    lease.events.wake()

    def bound_to(self, stream: int) -> Iterator[Lease]:
        return (lease for members in self._members.values() for lease in members if stream in lease.bound_to)

    def unbind(self, stream: int, broke_at: float | None) -> None:
        """Records the end of a stream. If it broke, notifies the ``end_on_close`` leases that were bound to it."""
        for lease in self.bound_to(stream):
            lease.bound_to.remove(stream)
            if broke_at is not None:
                lease.is_disconnected = True
                lease.events.disconnected = (broke_at, broke_at + lease.grace_period())
                lease.events.wake()


class _State(enum.Enum):
    """The state of the current stream."""

    OPENING = enum.auto()
    OPENED = enum.auto()
    """The server accepted the stream."""
    ACTIVE = enum.auto()
    """The server has sent a message on it."""


class _EndReason(enum.Enum):
    """Why a stream ended."""

    DRAINING = enum.auto()
    """The server asked for a new stream. Leases remain valid."""
    CLOSED = enum.auto()
    """The server closed it without an error."""
    FAILED = enum.auto()
    UNHEALTHY = enum.auto()
    """It is still open, but unresponsive or unable to reach the store."""
    IDLE = enum.auto()
    """It has no leases left."""


# Resolves to None for a detach, or if the stream is down.
_ResponseFuture = asyncio.Future["Renewal | CallFailed | None"]


class KeepAlive:
    """A client's KeepAlive stream and its leases."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._leases = _Leases()
        self._task: asyncio.Task[None] | None = None
        self._stream: Stream[pb.KeepAliveRequest, pb.KeepAliveResponse] | None = None
        self._state = _State.OPENING
        self._ended: asyncio.Future[tuple[_EndReason, Exception | None]] | None = None
        self._channel: Channel | None = None
        self._opened_at = 0.0
        self._last_message_at = 0.0
        # Pending requests with their send times, oldest first.
        self._waiting: dict[int, tuple[float, Lease, _ResponseFuture, bool]] = {}
        self._last_request_id = 0
        # Streams opened in total and since the last response, and the reconnect backoff.
        self._number = 0
        self._open_attempts = 0
        self._backoff = Backoff()

    def renew(self, lease: Lease) -> _ResponseFuture:
        """Requests a renewal. The future resolves to None if the stream is down."""
        lease.was_requested = True
        response: _ResponseFuture = asyncio.get_running_loop().create_future()
        if lease.is_detached or self._transport.is_closed:
            response.set_result(None)
            return response
        if self._task is None:
            self._leases.put(lease, None)
            self._open()
            self._task = asyncio.ensure_future(self._run())
        # Some servers accept a stream only after its first message, so the first attempt sends while opening. After a
        # failed attempt, renewals do not wait for the stream.
        use_stream = self._stream is not None and (self._state is not _State.OPENING or self._open_attempts == 1)
        # A stream that fails before its first response would cost a lease that is safe after a drain. So such a lease
        # is renewed without end_on_close at first, and stays due for another renewal.
        is_deferred = self._state is not _State.ACTIVE and lease.was_bound and not lease.is_disconnected
        self._leases.put(lease, self._number if use_stream and not is_deferred else None)
        if use_stream:
            binds = lease.end_on_close is not None and not is_deferred
            if binds:
                lease.bound_to.add(self._number)
                lease.was_bound = True
            message = pb.KeepAliveRequest(lease_ref=lease.ref, end_on_close=binds)
            if lease.lease is not None:
                message.lease.CopyFrom(lease.lease)
            self._send(message, lease, response, detaches=False)
        else:
            response.set_result(None)
        return response

    def on_timeout(self, sent: float) -> None:
        """Replaces the stream if it has been silent since a renewal was sent."""
        if self._stream is not None and self._last_message_at < sent:
            self._replace()

    def detach(self, lease: Lease) -> _ResponseFuture | None:
        """Removes a lease from the stream. Returns a future for the acknowledgement if a detach was sent."""
        was_detached, lease.is_detached = lease.is_detached, True
        if was_detached or not lease.was_requested:
            return None
        if not self._leases.remove(lease, self._number) or self._stream is None:
            return None
        done: _ResponseFuture = asyncio.get_running_loop().create_future()
        self._send(pb.KeepAliveRequest(lease_ref=lease.ref, detach=True), lease, done, detaches=True)
        return done

    def close(self) -> None:
        """Closes the stream. Leases remain valid unless they are ``end_on_close``."""
        if self._task is not None:
            self._task.cancel()

    def _send(self, message: pb.KeepAliveRequest, lease: Lease, future: _ResponseFuture, *, detaches: bool) -> None:
        assert self._stream is not None, "no open stream"
        self._last_request_id += 1
        message.request_id = self._last_request_id
        self._waiting[message.request_id] = (self._now(), lease, future, detaches)
        self._stream.send(message)

    async def _run(self) -> None:
        try:
            end = None
            while self._leases:
                if self._stream is None:
                    await self._transport.ready()
                    self._open()
                    if end is not _EndReason.FAILED and self._open_attempts == 1:
                        self._leases.move_to(self._number)
                end, error = await self._wait_for_end()
                pause = self._reopen_delay(end, error)
                log.debug("KeepAlive stream ended: %s %s; reopening in %.3f s", end.name, error or "", pause)
                if isinstance(error, Unauthenticated):
                    self._transport.reload_identity()
                if end is not _EndReason.UNHEALTHY:
                    self._leases.unbind(self._number, self._now() if self._may_end_leases(end, error) else None)
                self._close_stream(gracefully=end not in (_EndReason.CLOSED, _EndReason.FAILED))
                await asyncio.sleep(pause)
        finally:
            self._close_stream(gracefully=False)
            self._task = None

    def _open(self) -> None:
        self._number += 1
        self._open_attempts += 1
        self._state = _State.OPENING
        self._opened_at = self._now()
        self._ended = asyncio.get_running_loop().create_future()
        number, waiting = self._number, self._waiting

        def is_current() -> bool:
            return number == self._number and self._stream is not None

        def on_open() -> None:
            if is_current():
                self._state = _State.OPENED
                self._leases.move_to(number)

        def on_message(message: pb.KeepAliveResponse) -> None:
            if message.HasField("renewed") and (request := waiting.get(message.request_id)):
                sent, lease, future, detaches = request
                # A busy server responds to a renewal that has timed out sooner than to its fallback. A replaced
                # stream proves nothing about an end_on_close lease.
                if future.done() and not detaches and lease.end_on_close is None:
                    lease.events.renewed_late = (sent, from_wire(message.renewed.lease_left))
                    lease.events.wake()
            if is_current():
                self._on_message(message)

        def on_end(error: Exception | None) -> None:
            end = _EndReason.CLOSED if error is None else _EndReason.FAILED
            if isinstance(error, CallFailed) and error.reason == failure.DRAINING:
                end = _EndReason.DRAINING
            if not (is_current() and self._end(end, error)):
                # A replaced stream can still end the leases that have not moved, if it broke before their detaches.
                broke = end is _EndReason.FAILED and not _is_credential_error(error)
                self._leases.unbind(number, self._now() if broke else None)

        self._channel = self._transport.renewal_channel()
        self._stream = self._transport.open_keep_alive(self._channel, on_open, on_message, on_end)

    def _end(self, end: _EndReason, error: Exception | None = None) -> bool:
        """Ends the current stream. Returns False if it has already ended."""
        if self._ended is None or self._ended.done():
            return False
        if end is _EndReason.DRAINING:
            self._leases.unbind(self._number, None)
        self._ended.set_result((end, error))
        return True

    def _replace(self) -> None:
        """Moves calls to a new connection, and the leases to a new stream."""
        assert self._channel is not None, "no stream was opened"
        self._channel.has_failed = True
        if self._now() - self._opened_at >= _MIN_STREAM_AGE:
            self._end(_EndReason.UNHEALTHY)

    def _close_stream(self, *, gracefully: bool) -> None:
        """Closes the stream and resolves pending requests to None. A graceful close does not end any lease."""
        stream = self._stream
        if stream is not None and gracefully:
            loop = asyncio.get_running_loop()
            # The server reads in order, and detaches a lease even if the store is unavailable.
            for lease in self._leases.bound_to(self._number):
                detach = pb.KeepAliveRequest(lease_ref=lease.ref, detach=True)
                self._send(detach, lease, loop.create_future(), detaches=True)
            stream.finish()
            loop.call_later(_CLOSE_TIMEOUT, stream.close)
        elif stream is not None:
            stream.close()
        self._stream = None
        waiting, self._waiting = self._waiting, {}
        for _, _, future, _ in waiting.values():
            if not future.done():
                future.set_result(None)

    async def _wait_for_end(self) -> tuple[_EndReason, Exception | None]:
        assert self._ended is not None, "no stream was opened"
        empty_since = self._now()
        while not self._ended.done():
            now = self._now()
            if self._leases:
                empty_since = now
            waits_since = self._waits_since()
            if waits_since is not None and now >= waits_since + _RESPONSE_TIMEOUT:
                self._replace()
            if not self._leases and now >= empty_since + _IDLE_TIMEOUT:
                return _EndReason.IDLE, None
            # No request sent from now on can time out earlier.
            wake = (now if waits_since is None else waits_since) + _RESPONSE_TIMEOUT
            await asyncio.wait([self._ended], timeout=max(wake - now, 0.0))
        return self._ended.result()

    def _waits_since(self) -> float | None:
        for sent, *_ in self._waiting.values():
            return max(sent, self._last_message_at)
        return self._opened_at if self._state is _State.OPENING else None

    def _on_message(self, message: pb.KeepAliveResponse) -> None:
        outcome = message.WhichOneof("outcome")
        if outcome == "draining":
            self._end(_EndReason.DRAINING)
            return
        self._last_message_at = self._now()
        if self._state is not _State.ACTIVE:
            self._state = _State.ACTIVE
            self._leases.move_to(self._number)
        self._backoff = Backoff()
        self._open_attempts = 0
        waiting = self._waiting.pop(message.request_id, None)
        if waiting is None:
            if outcome == "lost":
                self._leases.lost(key_of(message.lease_ref), loss(message.lost))
            return
        _, lease, future, detaches = waiting
        response = None if detaches else self._response(lease, message, outcome)
        # The renewal may have fallen back to a unary RPC.
        if not future.done():
            future.set_result(response)

    def _response(self, lease: Lease, message: pb.KeepAliveResponse, outcome: str | None) -> Renewal | CallFailed:
        if outcome == "renewed":
            lease.is_disconnected = False
            lease.bound_to &= {self._number}
            return Renewed(from_wire(message.renewed.lease_left))
        if outcome == "lost":
            lost = loss(message.lost)
            self._leases.lost(lease.key, lost)
            return lost
        if outcome == "unavailable":
            self._replace()
            return failure.of_unavailable(message.unavailable)
        if outcome == "error":
            assert self._channel is not None, "no stream was opened"
            return failure.of_call_error(message.error, self._channel.route.endpoint.url)
        return failure.unknown_outcome("KeepAlive")

    def _may_end_leases(self, end: _EndReason, error: Exception | None) -> bool:
        """Whether the server may have ended the stream's ``end_on_close`` leases."""
        if _is_credential_error(error):
            # The leases remain valid, and can be renewed with a new credential.
            return False
        if end is _EndReason.FAILED and self._state is _State.OPENING:
            # A rejected stream had no leases, but one whose connection broke may have been accepted.
            return isinstance(error, Unavailable)
        return end is not _EndReason.DRAINING

    def _reopen_delay(self, end: _EndReason, error: Exception | None) -> float:
        """The delay before opening the next stream."""
        if end is _EndReason.IDLE:
            return 0.0
        # An invalid credential gets the short backoff, because its file may be about to be rotated.
        is_credential_error = _is_credential_error(error)
        is_rejected = end is _EndReason.FAILED and not isinstance(error, Unavailable) and not is_credential_error
        if is_rejected or end is not _EndReason.FAILED:
            self._open_attempts = 0
        if is_rejected and self._state is not _State.ACTIVE:
            return _REOPEN_DELAY * random.uniform(0.5, 1.0)
        never_responded = self._state is not _State.ACTIVE and end in (_EndReason.CLOSED, _EndReason.UNHEALTHY)
        longest = _REOPEN_DELAY if never_responded else MAX_BACKOFF
        return self._backoff.next(None, FOREVER, longest) or 0.0

    def _now(self) -> float:
        return asyncio.get_running_loop().time()


def _is_credential_error(error: Exception | None) -> bool:
    return isinstance(error, CallFailed) and error.reason == failure.CREDENTIAL_INVALID


class StreamRenewal:
    """Renews one lease over the client's stream, with a unary fallback."""

    def __init__(self, keep_alive: KeepAlive, lease: Lease, timeout: float) -> None:
        self._keep_alive = keep_alive
        self.lease = lease
        self._timeout = timeout

    async def renew(self, deadline: float, by_call: Callable[[float], Awaitable[Renewal]]) -> Renewal:
        """Renews by ``deadline``. If the stream does not respond, at least half of the time is left for ``by_call``.

        Raises:
            CallFailed: the renewal failed.
        """
        loop = asyncio.get_running_loop()
        backoff = Backoff()
        while True:
            timeout = min((deadline - loop.time()) / 2, self._timeout)
            response = await self._response(max(timeout, 0.0))
            if isinstance(response, Unavailable):
                pause = backoff.next(response.retry_after, deadline - loop.time(), MAX_BACKOFF)
                if pause is None:
                    raise response
                await asyncio.sleep(pause)
            elif isinstance(response, CallFailed):
                raise response
            elif response is not None:
                return response
            elif self.lease.is_disconnected:
                # A unary renewal would not stop the server from ending the lease with the broken stream.
                raise failure.stream_is_down()
            else:
                return await by_call(deadline)

    async def _response(self, timeout: float) -> Renewal | CallFailed | None:
        sent = asyncio.get_running_loop().time()
        future = self._keep_alive.renew(self.lease)
        if not future.done():
            await asyncio.wait([future], timeout=timeout)
        if future.done():
            return future.result()
        future.cancel()
        self._keep_alive.on_timeout(sent)
        return None
