#!/usr/bin/env python3
"""A malicious client for run.sh, which runs until it is interrupted. Never point it at a server that others depend on.

usage: hostile.py resets|half-open HOST:PORT CONNECTIONS

resets      begins claims, and resets each at once
half-open   holds connections, of which a third each send nothing, half of the HTTP/2 preface, or only the preface

Reopens the connections that the server closes. Prints a line once all are open, and its counts after an interrupt.
"""

import json
import selectors
import signal
import socket
import sys

GREETING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS = 0x0, 0x1, 0x3, 0x4
END_STREAM, END_HEADERS = 0x1, 0x4
AT_A_TIME = 100


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


def text(value: bytes) -> bytes:
    return bytes([len(value)]) + value


# HPACK (RFC 7541): fields of the static table, and literals that are not indexed.
CALL = (
    b"\x83\x86\x01" + text(b"localhost") + b"\x04" + text(b"/claimlock.v1.CoordinationService/Claim")
    + b"\x0f\x10" + text(b"application/grpc") + b"\x00" + text(b"te") + text(b"trailers")
)  # fmt: skip


def claim(stream: int, number: int) -> bytes:
    """A whole request, for a key of its own."""
    key = f"hostile-{number}-{stream}".encode()
    message = b"\x1a" + text(key)
    body = b"\0" + len(message).to_bytes(4, "big") + message
    return frame(HEADERS, END_HEADERS, stream, CALL) + frame(DATA, END_STREAM, stream, body)


class Peer:
    """One connection after another."""

    opened = 0
    resets = 0

    def __init__(self, kind: str, address: tuple[str, int], number: int) -> None:
        self.kind, self.address, self.number = kind, address, number
        self.open()

    def open(self) -> None:
        Peer.opened += 1
        self.socket = socket.socket()
        # What nobody reads it would write in vain, and take processor time for it that is everybody's here.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16 * 1024)
        # It has an address of its own.
        self.socket.bind(("127.0.0.2", 0))
        self.socket.connect(self.address)
        self.socket.setblocking(False)
        self.stream = 1
        self.unsent = b""
        if self.kind == "resets":
            self.unsent = GREETING + frame(SETTINGS, 0, 0, b"")
        elif self.number % 3 == 1:
            self.unsent = GREETING[:10]
        elif self.number % 3 == 2:
            self.unsent = GREETING

    def events(self) -> int:
        has_more = self.unsent or self.kind == "resets"
        return selectors.EVENT_READ | (selectors.EVENT_WRITE if has_more else 0)

    def next_words(self) -> bytes:
        streams = range(self.stream, self.stream + 2 * AT_A_TIME, 2)
        self.stream += 2 * AT_A_TIME
        Peer.resets += AT_A_TIME
        cancel = b"\0\0\0\x08"
        return b"".join(claim(stream, self.number) + frame(RESET, 0, stream, cancel) for stream in streams)

    def turn(self, ready: int) -> bool:
        """Whether the connection still stands."""
        try:
            if ready & selectors.EVENT_READ and not self.socket.recv(65536):
                return False
            if ready & selectors.EVENT_WRITE:
                if not self.unsent and self.kind == "resets":
                    self.unsent = self.next_words()
                self.unsent = self.unsent[self.socket.send(self.unsent) :]
        except BlockingIOError:
            pass
        except OSError:
            return False
        return True


def main() -> None:
    kind, address, count = sys.argv[1:]
    host, port = address.rsplit(":", 1)
    is_over: list[bool] = []
    signal.signal(signal.SIGINT, lambda *_: is_over.append(True))
    signal.signal(signal.SIGTERM, lambda *_: is_over.append(True))
    selector = selectors.DefaultSelector()
    for number in range(int(count)):
        peer = Peer(kind, (host, int(port)), number)
        selector.register(peer.socket, peer.events(), peer)
    print("all connections were opened", flush=True)
    while not is_over:
        for key, ready in selector.select(timeout=0.1):
            peer = key.data
            stands = peer.turn(ready)
            if not stands:
                selector.unregister(peer.socket)
                peer.socket.close()
                peer.open()
                selector.register(peer.socket, peer.events(), peer)
            elif key.events != peer.events():
                selector.modify(peer.socket, peer.events(), peer)
    print(json.dumps({"opened": Peer.opened, "resets": Peer.resets}), flush=True)


main()
