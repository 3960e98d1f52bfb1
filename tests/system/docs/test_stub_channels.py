"""Checks the channels of the examples for generated stubs, while their servers restart, freeze and are replaced."""

import signal
import socket
import socketserver
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from stubs import LANGUAGES
from support import claimlock, daemon, free_port, redis, wait_until_ready

from claimlock.testing import Proxy, find_binary

PAGE_SECONDS = 0.5


class Dns(socketserver.BaseRequestHandler):
    """Resolves every name to the IPv4 addresses in `server.addresses`."""

    def handle(self):
        query, connection = self.request
        question = query[12 : query.index(0, 12) + 5]
        addresses = list(self.server.addresses) if question.endswith(b"\0\1\0\1") else []
        header = query[:2] + struct.pack("!5H", 0x8580, 1, len(addresses), 0, 0)
        records = [struct.pack("!3HIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(address) for address in addresses]
        connection.sendto(header + question + b"".join(records), self.client_address)


class Replicas:
    """Servers on one Redis and behind one name, as with a headless Service. Each has a loopback address."""

    def __init__(self, stack):
        self.stack, self.port = stack, free_port()
        self.redis_address = f"127.0.0.1:{stack.enter_context(redis())}"
        self.dns = stack.enter_context(socketserver.UDPServer(("127.0.0.1", 0), Dns))
        self.dns.addresses = []
        threading.Thread(target=self.dns.serve_forever).start()
        stack.callback(self.dns.shutdown)
        self.target = f"dns://127.0.0.1:{self.dns.server_address[1]}/claimlock.test:{self.port}"

    def start(self, address, redis_address=None):
        flags = ["--grpc-addr", f"{address}:{self.port}", "--http-addr", "127.0.0.1:0", "--drain-delay", "1s"]
        flags += ["--redis-url", f"redis://{redis_address or self.redis_address}"]
        server = self.stack.enter_context(daemon(find_binary(), "serve", *flags))
        self.stack.callback(server.process.kill)
        wait_until_ready(server)
        self.endpoint = f"http://{address}:{self.port}"
        return server.process

    def is_held(self, resource):
        result = claimlock("locks", "get", resource, CLAIMLOCK_ENDPOINT=self.endpoint)
        assert result.returncode in (0, 66), result.stderr
        return result.returncode == 0


@pytest.fixture
def replicas():
    with ExitStack() as stack:
        yield Replicas(stack)


class Workers:
    """Each example with both ways of renewing, and the control. Measures the longest pause of each."""

    def __init__(self, start, target, lease):
        variables = {"PAGES": "9999", "LEASE": str(lease)}
        self.examples = {
            f"{name}-{streams}": start(name, target, REPORT=f"{name}-{streams}", KEEP_ALIVE=streams, **variables)
            for name, streams in [
                *((language, streams) for language in LANGUAGES for streams in "01"),
                ("control", "0"),
            ]
        }
        for example in self.examples.values():
            example.wait_for_log("page 2")
        self.pauses = dict.fromkeys(self.examples, 0)

    def observe(self, fault):
        """Runs the fault, and returns the longest pauses of the examples and of the control."""
        latest = {}
        with ThreadPoolExecutor() as pool:
            running = pool.submit(fault)
            while not running.done():
                for name, example in self.examples.items():
                    pages, now = example.log.count("writing"), time.monotonic()
                    if latest.get(name, (0, 0))[0] != pages:
                        latest[name] = pages, now
                    self.pauses[name] = max(self.pauses[name], now - latest[name][1] - PAGE_SECONDS)
                time.sleep(0.05)
            running.result()
        print({name: round(pause, 1) for name, pause in self.pauses.items()})
        control = self.pauses.pop("control-0")
        return max(self.pauses.values()), control

    def assert_locks_are_held(self, replicas):
        for name in self.pauses:
            assert self.examples[name].process.poll() is None, name
            assert replicas.is_held(name), name


@pytest.mark.parametrize("fault", ["frozen", "without_redis"])
def test_failed_server(replicas, start, fault):
    replicas.dns.addresses += ["127.0.0.2", "127.0.0.3"]
    link = replicas.stack.enter_context(Proxy(replicas.redis_address))
    first = replicas.start("127.0.0.2", link.addr)
    workers = Workers(start, replicas.target, lease=30)
    replicas.start("127.0.0.3")  # Only now, so that every stream is on the first.

    def fail():
        if fault == "frozen":
            first.send_signal(signal.SIGSTOP)
        else:
            link.cut()
        time.sleep(31)

    pause, _ = workers.observe(fail)
    assert pause <= 15
    workers.assert_locks_are_held(replicas)
    assert not replicas.is_held("control-0")


@pytest.mark.parametrize(("outage", "keeps_the_lock"), [(1, True), (6, False)], ids=["short", "control"])
def test_realtime_restart(replicas, start, outage, keeps_the_lock):
    replicas.dns.addresses += ["127.0.0.2"]
    server = replicas.start("127.0.0.2")
    workers = Workers(start, replicas.target, lease=6)

    def restart():
        server.kill()
        time.sleep(outage)
        replicas.start("127.0.0.2")
        time.sleep(7 - outage)

    workers.observe(restart)
    if keeps_the_lock:
        workers.assert_locks_are_held(replicas)
    else:
        for name in workers.pauses:
            assert workers.examples[name].process.wait(60) == 1
            assert "lost the lock" in workers.examples[name].log


def test_realtime_rolling_update(replicas, start):
    replicas.dns.addresses += ["127.0.0.2", "127.0.0.3"]
    old = [replicas.start(address) for address in replicas.dns.addresses]
    workers = Workers(start, replicas.target, lease=30)

    def update():
        for index, address in enumerate(["127.0.0.4", "127.0.0.5"]):
            replicas.start(address)
            replicas.dns.addresses[index] = address
            old[index].terminate()
            old[index].wait(30)
        time.sleep(4)

    pause, control = workers.observe(update)
    assert pause <= 2 < control
    workers.assert_locks_are_held(replicas)
