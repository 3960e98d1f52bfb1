"""gRPC channels and calls. Only this module and :mod:`.stream` make grpc calls.

It uses grpc's synchronous API, with futures that wake the core's loop. Unlike grpc.aio, that API supports forking, and
it does not conflict with an application that uses grpc.aio on its own loops.
"""

from __future__ import annotations

import asyncio
import contextlib
import operator
import os
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias
from urllib.parse import urlsplit

from google.protobuf.message import Message

from ..errors import BadSettings
from ..settings import Settings
from ..v1 import coordination_pb2 as pb
from . import failure, stream, text_file, trace
from .credential import Credential, check_header
from .forks import grpc
from .stream import Stream, post
from .wire import wait_of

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
# The server allows 1,000 concurrent calls per connection, and a proxy may allow only 100. Waiters must leave capacity
# for the call that would unblock them, so beyond the first limit they use dedicated connections, each up to the second
# limit.
_MAX_PRIMARY_WAITERS = 50
_MAX_WAITERS = 900
# Dedicated waiter connections close when idle.
_WAITER_OPTIONS = (("grpc.client_idle_timeout_ms", 30_000),)
_serialized = operator.methodcaller("SerializeToString")
# If grpc does not enforce its deadline, the call is cancelled this many seconds later.
_GRACE = 1.0

Metadata: TypeAlias = tuple[tuple[str, str], ...]


class ChannelConfig:
    """Validated connection settings."""

    def __init__(self, settings: Settings) -> None:
        url = urlsplit(settings.endpoint)
        bad = BadSettings(f"invalid endpoint {settings.endpoint!r}: expected http://host:port or https://host:port")
        try:
            host, port = url.hostname, url.port
        except ValueError:
            raise bad from None
        if url.scheme not in ("http", "https") or not host:
            raise bad
        is_tls = url.scheme == "https"
        host = f"[{host}]" if ":" in host else host
        self.target = f"{host}:{port or (443 if is_tls else 80)}"
        # Omit any user name and password, because this appears in error messages.
        self.endpoint = f"{url.scheme}://{host}" + (f":{port}" if port else "")
        self._credentials = _tls(settings) if is_tls else None
        self.credential = Credential(settings)
        self.use_pipeline = settings.pipeline
        self.traceparent = check_header("traceparent", settings.traceparent)

    def connect(self, more: tuple[tuple[str, int], ...] = ()) -> grpc.Channel:
        """Creates a channel with its own connection, which opens on the first call."""
        if self._credentials is None:
            return grpc.insecure_channel(self.target, options=_OPTIONS + more)
        return grpc.secure_channel(self.target, self._credentials, options=_OPTIONS + more)


def _tls(settings: Settings) -> grpc.ChannelCredentials:
    if (settings.client_cert_file is None) != (settings.client_key_file is None):
        raise BadSettings("client_cert_file and client_key_file must be set together")
    return grpc.ssl_channel_credentials(
        root_certificates=_read("ca_file", settings.ca_file) or _system_roots(),
        private_key=_read("client_key_file", settings.client_key_file),
        certificate_chain=_read("client_cert_file", settings.client_cert_file),
    )


def _read(what: str, path: str | None) -> bytes | None:
    if path is None:
        return None
    try:
        return text_file.read(path).encode()
    except OSError as error:
        raise BadSettings(f"cannot read {what} {path!r}: {error.strerror}") from error


def _system_roots() -> bytes | None:
    """The system's CA bundle, or None to use grpc's default."""
    if "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH" in os.environ:
        return None
    for path in (ssl.get_default_verify_paths().cafile, "/etc/ssl/certs/ca-certificates.crt"):
        if path and os.path.isfile(path):
            return Path(path).read_bytes()
    return None


class _PooledChannel:
    """A gRPC channel and its unary method stubs."""

    def __init__(self, channel: grpc.Channel, capacity: int) -> None:
        self.channel = channel
        self.capacity = capacity
        """How many more waiters the channel accepts."""
        self.calls: dict[str, Any] = {
            name: channel.unary_unary(
                f"/{_SERVICE}/{name}",
                request_serializer=_serialized,
                response_deserializer=response.FromString,
            )
            for name, response in _RESPONSE_TYPES.items()
        }


class Transport:
    """A primary channel, plus overflow channels for waiters. Use only on the core's loop."""

    def __init__(self, config: ChannelConfig, loop: asyncio.AbstractEventLoop) -> None:
        self.config = config
        self._loop = loop
        self._primary = _PooledChannel(config.connect(), _MAX_PRIMARY_WAITERS)
        self._channels = [self._primary]
        stream.register_fork_hooks()
        self._keep_alive = self._primary.channel.stream_stream(
            f"/{_SERVICE}/KeepAlive",
            request_serializer=_serialized,
            response_deserializer=pb.KeepAliveResponse.FromString,
        )
        self._pipeline = self._primary.channel.stream_stream(
            f"/{_SERVICE}/Pipeline",
            request_serializer=_serialized,
            response_deserializer=pb.PipelineResponse.FromString,
        )
        self.is_closed = False
        self.credential = config.credential
        self._pid = os.getpid()

    def __del__(self) -> None:
        # grpc keeps a channel until it is closed. Dependencies may already be gone at interpreter shutdown.
        with contextlib.suppress(Exception):
            if not self.is_closed and self._pid == os.getpid():
                for pooled in self._channels:
                    post(self._loop, pooled.channel.close)

    async def call(self, name: str, message: Message, deadline: float) -> Any:
        """Makes one attempt. ``deadline`` is on the loop's clock.

        Raises:
            CallFailed: the attempt failed.
        """
        if self.is_closed:
            raise failure.was_closed()
        if deadline <= self._loop.time():
            raise failure.deadline_exceeded(self.config.endpoint)
        if wait_of(message) <= 0:
            return await self._call(self._primary, name, message, deadline)
        pooled = self._waiter_channel()
        pooled.capacity -= 1
        try:
            return await self._call(pooled, name, message, deadline)
        finally:
            pooled.capacity += 1

    def _waiter_channel(self) -> _PooledChannel:
        for pooled in self._channels:
            if pooled.capacity > 0:
                return pooled
        self._channels.append(_PooledChannel(self.config.connect(_WAITER_OPTIONS), _MAX_WAITERS))
        return self._channels[-1]

    async def _call(self, pooled: _PooledChannel, name: str, message: Message, deadline: float) -> Any:
        loop = self._loop
        left = deadline - loop.time()
        ended = loop.create_future()
        rpc = pooled.calls[name].future(message, timeout=left, metadata=self._metadata())
        backstop = loop.call_later(left + _GRACE, _wake, ended)
        rpc.add_done_callback(lambda _: post(loop, _wake, ended))
        try:
            await ended
        except asyncio.CancelledError:
            rpc.cancel()
            raise
        finally:
            backstop.cancel()
        if not rpc.done():
            rpc.cancel()
            raise failure.deadline_exceeded(self.config.endpoint)
        if rpc.code() is grpc.StatusCode.OK:
            return rpc.result()
        if rpc.code() is grpc.StatusCode.CANCELLED and loop.time() >= deadline - _GRACE and not self.is_closed:
            # The server's cancellation at the deadline can arrive just before the local deadline.
            raise failure.deadline_exceeded(self.config.endpoint)
        raise self._failure(rpc)

    def _metadata(self) -> Metadata:
        return self.config.credential.metadata + trace.context(self.config.traceparent)

    def _failure(self, rpc: Any) -> Exception:
        if self.is_closed:
            return failure.was_closed()
        details = failure.details_of(rpc.trailing_metadata() or ())
        return failure.failure(rpc.code().name, rpc.details() or "", details, self.config.endpoint)

    def open_keep_alive(
        self,
        on_open: Callable[[], None],
        on_message: Callable[[pb.KeepAliveResponse], None],
        ended: Callable[[Exception | None], None],
    ) -> Stream[pb.KeepAliveRequest, pb.KeepAliveResponse]:
        """Opens a KeepAlive stream. The callbacks run on the loop."""
        metadata = self.config.credential.metadata
        return Stream(
            self._loop,
            lambda sent: self._keep_alive(sent, metadata=metadata),
            self._failure,
            on_open,
            on_message,
            ended,
        )

    def open_pipeline(
        self,
        on_open: Callable[[], None],
        on_message: Callable[[pb.PipelineResponse], None],
        ended: Callable[[Exception | None], None],
        is_needed: Callable[[], bool],
    ) -> Stream[pb.PipelineRequest, pb.PipelineResponse]:
        """Opens a Pipeline stream. It carries calls from many spans, so it ignores the current one."""
        traceparent = self.config.traceparent
        metadata = self.config.credential.metadata + ((("traceparent", traceparent),) if traceparent else ())
        return Stream(
            self._loop,
            lambda sent: self._pipeline(sent, metadata=metadata),
            self._failure,
            on_open,
            on_message,
            ended,
            is_needed,
        )

    def close(self) -> None:
        """Closes all channels and cancels their calls."""
        self.is_closed = True
        for pooled in self._channels:
            pooled.channel.close()


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
