"""Starts Redis, Claimlock replicas and the proxies of deploy/proxies on loopback."""

import re
import socket
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc
from harness import free_port, until

from claimlock.testing import Service, start_claimlock

ROOT = Path(__file__).parents[3]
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


def wait_until(what: str, condition: Callable[[], object]) -> None:
    until(condition, what=what, within=120)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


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
def running(command: str, directory: Path) -> Iterator[None]:
    """Runs a server in ``directory``. Its output goes to the test's."""
    with subprocess.Popen(command.split(), cwd=directory, stdin=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


@contextmanager
def start_redis(directory: Path) -> Iterator[str]:
    port = free_port()
    with running(f"redis-server --bind 127.0.0.1 --port {port} --logfile redis.log", directory):
        wait_until("Redis listens", lambda: is_listening(port))
        yield f"127.0.0.1:{port}"


@contextmanager
def start_replica(redis: str) -> Iterator[Service]:
    with start_claimlock(flags=["--redis-url", f"redis://{redis}", "--drain-delay", "3s"]) as replica:
        wait_until("the replica is ready", lambda: is_serving(replica.grpc_addr))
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
    with running(PROXIES[name], directory):
        wait_until(f"{name} forwards calls", lambda: is_serving(address))
        yield address
