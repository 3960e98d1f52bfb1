"""A TCP proxy that injects network faults."""

import contextlib
import enum
import socket
import threading
import time
from types import TracebackType

from ._ports import reserve_port

__all__ = ["Proxy"]


class _Mode(enum.Enum):
    PASS = enum.auto()
    HOLD = enum.auto()
    HOLD_REPLIES = enum.auto()
    BLACK_HOLE = enum.auto()
    SWALLOW_REPLIES = enum.auto()
    CUT = enum.auto()


class _Fault(enum.Enum):
    """The fault applied to one direction of a connection."""

    STALL = enum.auto()
    DROP = enum.auto()


_REQUESTS = {_Mode.HOLD: _Fault.STALL, _Mode.BLACK_HOLE: _Fault.DROP}
_REPLIES = {
    _Mode.HOLD: _Fault.STALL,
    _Mode.HOLD_REPLIES: _Fault.STALL,
    _Mode.BLACK_HOLE: _Fault.DROP,
    _Mode.SWALLOW_REPLIES: _Fault.DROP,
}


class Proxy:
    """Forwards traffic to ``host:port`` and injects faults on demand.

    A mode change also applies to open connections by the time the method returns. A connection that dropped bytes is
    closed when forwarding resumes, because a TCP stream cannot have gaps.
    """

    def __init__(self, upstream: str) -> None:
        host, _, port = upstream.rpartition(":")
        self._upstream = (host.strip("[]"), int(port))
        self._changed = threading.Condition()
        self._mode = _Mode.PASS
        self._delay = 0.0
        self._links: set[_Link] = set()
        self._is_closed = False
        self._port = contextlib.ExitStack()
        self._listener = _bound(("127.0.0.1", reserve_port(self._port)))
        self._address: tuple[str, int] = self._listener.getsockname()
        self._listen()

    @property
    def addr(self) -> str:
        """The listen address: ``host:port``."""
        return f"{self._address[0]}:{self._address[1]}"

    @property
    def endpoint(self) -> str:
        """The endpoint for clients: ``http://host:port``."""
        return f"http://{self.addr}"

    @property
    def connections(self) -> int:
        """The number of connections that are open on the client side."""
        with self._changed:
            return sum(not link.is_client_gone for link in self._links)

    def pass_on(self) -> None:
        """Resumes forwarding, starting with any buffered bytes."""
        self._set(_Mode.PASS)

    def delay(self, seconds: float) -> None:
        """Adds latency in both directions."""
        self._set(_Mode.PASS, seconds)

    def hold(self) -> None:
        """Stalls traffic in both directions until :meth:`pass_on`."""
        self._set(_Mode.HOLD)

    def hold_replies(self) -> None:
        """Forwards requests, but stalls responses until :meth:`pass_on`."""
        self._set(_Mode.HOLD_REPLIES)

    def black_hole(self) -> None:
        """Accepts connections and keeps them open, but drops all traffic."""
        self._set(_Mode.BLACK_HOLE)

    def swallow_replies(self) -> None:
        """Forwards requests, but drops responses."""
        self._set(_Mode.SWALLOW_REPLIES)

    def strand(self) -> None:
        """Drops all traffic on existing connections without closing them. New connections work."""
        with self._changed:
            for link in self._links:
                link.is_stranded = True
            self._set(_Mode.PASS, closes=False)

    def cut(self) -> None:
        """Closes all connections and refuses new ones."""
        self._set(_Mode.CUT)

    def cut_once(self) -> None:
        """Closes all connections, but accepts new ones."""
        self.cut()
        self.pass_on()

    def close(self) -> None:
        """Stops the proxy and closes its connections."""
        with self._changed:
            self._is_closed = True
        self.cut()
        self._listener.close()
        self._port.close()

    def _set(self, mode: _Mode, delay: float = 0.0, *, closes: bool = True) -> None:
        with self._changed:
            was, self._mode, self._delay = self._mode, mode, delay
            is_over = mode is _Mode.CUT
            passes = mode is _Mode.PASS and closes
            closing = [link for link in self._links if is_over or (passes and (link.lost_bytes or link.is_stranded))]
            if mode is _Mode.CUT and was is not _Mode.CUT:
                # shutdown wakes the accept thread. A bound socket that does not listen reserves the port and refuses
                # connections.
                with contextlib.suppress(OSError):
                    self._listener.shutdown(socket.SHUT_RDWR)
                self._listener.close()
                self._listener = _bound(self._address)
            elif was is _Mode.CUT and mode is not _Mode.CUT:
                self._listen()
            self._changed.notify_all()
        for link in closing:
            link.close()

    def _listen(self) -> None:
        self._listener.listen(128)
        threading.Thread(target=self._accept, args=(self._listener,), name="claimlock-proxy", daemon=True).start()

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                client, _ = listener.accept()
            except OSError:
                return
            try:
                server = socket.create_connection(self._upstream, timeout=5)
            except OSError:
                client.close()
                continue
            server.settimeout(None)
            link = _Link(self, client, server)
            with self._changed:
                is_refused = self._mode is _Mode.CUT
                if not is_refused:
                    self._links.add(link)
            if is_refused:
                link.close()
            else:
                link.start()

    def _fault(self, link: _Link, faults: dict[_Mode, _Fault]) -> _Fault | None:
        return _Fault.DROP if link.is_stranded else faults.get(self._mode)

    def _pump(self, link: _Link, source: socket.socket, sink: socket.socket, faults: dict[_Mode, _Fault]) -> None:
        try:
            while data := source.recv(65536):
                with self._changed:
                    while self._fault(link, faults) is _Fault.STALL and not link.is_closed:
                        self._changed.wait()
                    if self._fault(link, faults) is _Fault.DROP:
                        link.lost_bytes = True
                        continue
                    delay = self._delay
                time.sleep(delay)
                sink.sendall(data)
        except OSError:
            pass
        finally:
            with self._changed:
                link.is_client_gone = link.is_client_gone or source is link.client
                # Do not propagate the close while traffic is blocked.
                while not link.is_closed and self._fault(link, faults) is not None:
                    self._changed.wait()
                self._links.discard(link)
            link.close()

    def __enter__(self) -> Proxy:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class _Link:
    """A connection through the proxy."""

    def __init__(self, proxy: Proxy, client: socket.socket, server: socket.socket) -> None:
        self._proxy = proxy
        self.client = client
        self._server = server
        self.lost_bytes = False
        self.is_stranded = False
        self.is_client_gone = False
        self.is_closed = False
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def start(self) -> None:
        for source, sink, faults in (
            (self.client, self._server, _REQUESTS),
            (self._server, self.client, _REPLIES),
        ):
            given = (self, source, sink, faults)
            threading.Thread(target=self._proxy._pump, args=given, name="claimlock-proxy", daemon=True).start()

    def close(self) -> None:
        with self._proxy._changed:
            if self.is_closed:
                return
            self.is_closed = True
            self._proxy._changed.notify_all()
        for end in (self.client, self._server):
            # shutdown wakes the reader thread.
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()


def _bound(address: tuple[str, int]) -> socket.socket:
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.bind(address)
    return listener
