"""Starts Claimlock replicas and the proxies of deploy/proxies on loopback."""

import re
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc
from support import ROOT, daemon, eventually, free_port

from claimlock.testing import Service, start_claimlock

NGINX_MAIN = """
daemon off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path temp;
    fastcgi_temp_path temp;
    proxy_temp_path temp;
    scgi_temp_path temp;
    uwsgi_temp_path temp;
    include nginx.conf;
}
"""
PROXIES = {
    "nginx": "nginx -p . -e stderr -c main.conf",
    "haproxy": "haproxy -db -f haproxy.cfg",
    "haproxy-tcp": "haproxy -db -f haproxy-tcp.cfg",
    "traefik": "traefik --configfile traefik.yaml",
}


def is_serving(address: str) -> bool:
    with grpc.insecure_channel(address) as channel:
        try:
            # An encoded HealthCheckResponse with the status SERVING.
            return channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=5) == b"\x08\x01"
        except grpc.RpcError:
            return False


def counter(replica: Service, series: str) -> float:
    with urllib.request.urlopen(f"http://{replica.http_addr}/metrics", timeout=30) as response:
        value = re.search(rf"^{re.escape(series)} (\S+)$", response.read().decode(), re.MULTILINE)
    return float(value[1]) if value else 0


@contextmanager
def start_replica(redis_port: int) -> Iterator[Service]:
    with start_claimlock(flags=["--redis-url", f"redis://127.0.0.1:{redis_port}", "--drain-delay", "3s"]) as replica:
        eventually("the replica is ready", lambda: is_serving(replica.grpc_addr))
        yield replica
        # Skips the drain delay.
        replica.kill()


@contextmanager
def start_proxy(
    name: str, replicas: list[Service], directory: Path, nginx_http1: str = "", omit: str = ""
) -> Iterator[str]:
    """Runs the recommended configuration without ``omit``, changing only its addresses and paths."""
    address = f"127.0.0.1:{free_port()}"
    for source in (ROOT / "deploy/proxies").iterdir():
        text = source.read_text().replace("0.0.0.0:7420", address).replace("/etc/traefik", str(directory))
        text = text.replace("0.0.0.0:7480", nginx_http1 or f"127.0.0.1:{free_port()}")
        for number, replica in enumerate(replicas, 1):
            text = text.replace(f"claimlock-{number}:7420", replica.grpc_addr)
            text = text.replace("port 7421", f"port {replica.http_addr.split(':')[1]}", 1)
        assert not re.search(r"\b742[01]\b", text), f"{source} has an address that the test does not replace"
        (directory / source.name).write_text(text.replace(omit, ""))
    (directory / "main.conf").write_text(NGINX_MAIN)
    with daemon(*PROXIES[name].split(), cwd=directory):
        eventually(f"{name} forwards calls", lambda: is_serving(address))
        yield address
