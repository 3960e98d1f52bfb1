"""Parses the endpoint list, resolves its names and chooses where each new connection goes."""

import asyncio
import contextlib
import ipaddress
import random
import socket
import threading
from dataclasses import dataclass
from urllib.parse import urlsplit

from ...errors import BadSettings
from .stream import post

# Seconds that a new connection waits for name resolution.
_RESOLVE_TIMEOUT = 1.0


@dataclass(frozen=True)
class Endpoint:
    url: str
    """Omits any user name and password, because it appears in error messages."""
    host: str
    port: int
    is_tls: bool

    @property
    def authority(self) -> str:
        return f"{_bracketed(self.host)}:{self.port}"


def parse(text: str) -> list[Endpoint]:
    """Parses a comma-separated list of URLs."""
    urls = [url.strip() for url in text.split(",") if url.strip()]
    endpoints = [_parse_url(url) for url in urls or [text]]
    if len({endpoint.is_tls for endpoint in endpoints}) > 1:
        raise BadSettings("invalid endpoint list: all URLs must have the same scheme, http:// or https://")
    return endpoints


def _parse_url(text: str) -> Endpoint:
    bad = BadSettings(f"invalid endpoint {text!r}: expected http://host:port or https://host:port")
    try:
        url = urlsplit(text)
        host, port = url.hostname, url.port
    except ValueError:
        raise bad from None
    # A second "://" means that a comma is missing.
    if url.scheme not in ("http", "https") or not host or text.count("://") > 1:
        raise bad
    is_tls = url.scheme == "https"
    shown = f"{url.scheme}://{_bracketed(host)}" + (f":{port}" if port else "")
    return Endpoint(shown, host, port or (443 if is_tls else 80), is_tls)


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


class RoundRobin:
    """Cycles through the endpoints and their addresses from a random start. Use only on the core's loop."""

    def __init__(self, endpoints: list[Endpoint]) -> None:
        self._endpoints = endpoints
        # Not the global generator, which an application may seed identically in every process.
        self._turn = random.SystemRandom().getrandbits(32)
        self._addresses: dict[str, list[str]] = {}

    async def next(self) -> tuple[Endpoint, str]:
        """Returns the next endpoint and its gRPC target.

        The target lists all of the name's addresses, the next one first. grpc uses the first that accepts a connection.
        """
        self._turn += 1
        cycle, index = divmod(self._turn, len(self._endpoints))
        endpoint = self._endpoints[index]
        addresses = await _resolve(endpoint.host) or self._addresses.get(endpoint.host)
        if not addresses:
            # grpc resolves the name, or reports why it cannot.
            return endpoint, endpoint.authority
        self._addresses[endpoint.host] = addresses
        first = cycle % len(addresses)
        return endpoint, _target(addresses[first:] + addresses[:first], endpoint.port)


def _target(addresses: list[str], port: int) -> str:
    if not any(":" in address for address in addresses):
        return "ipv4:" + ",".join(f"{address}:{port}" for address in addresses)
    # A target has one address family, so IPv4 addresses are mapped to IPv6.
    return "ipv6:" + ",".join(f"[{'' if ':' in address else '::ffff:'}{address}]:{port}" for address in addresses)


async def _resolve(host: str) -> list[str]:
    """Returns a name's addresses in a stable order. Empty for an IP address, or if the lookup fails or times out."""
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(host)
        return []
    loop = asyncio.get_running_loop()
    result: asyncio.Future[list[str]] = loop.create_future()

    def look_up() -> None:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except OSError, UnicodeError:
            found = []
        post(loop, result.set_result, sorted({str(address[0]) for *_, address in found}))

    # Not the loop's executor, which delays process exit and rejects work during it.
    threading.Thread(target=look_up, name="claimlock-resolver", daemon=True).start()
    await asyncio.wait([result], timeout=_RESOLVE_TIMEOUT)
    return result.result() if result.done() else []
