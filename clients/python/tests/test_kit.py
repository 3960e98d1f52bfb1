"""The test kit itself."""

import datetime
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from claimlock import CallFailed, Claimlock, Request, outcome
from claimlock.testing import BinaryMissing, Proxy, find_binary, start_claimlock

from .conftest import eventually, hurried
from .shared.harness import free_port, until
from .test_leases import on_the_stream


def test_data_survives_restart_and_crash(name: str) -> None:
    with start_claimlock() as service, Claimlock(service.endpoint, call_timeout=20) as client:
        client.idempotent(Request(name, on_lease_over="take_over"), lambda _: 1)
        for end in (service.stop, service.kill):
            time.sleep(1.5)
            addresses = service.grpc_addr, service.http_addr
            end()
            assert service.pid is None
            service.start()
            assert (service.grpc_addr, service.http_addr) == addresses
            assert client.idempotent(Request(name, on_lease_over="take_over"), lambda _: 2).replayed
        with urllib.request.urlopen(f"http://{service.http_addr}/metrics", timeout=10) as answer:
            assert b"claimlock_build_info" in answer.read()
        folder = service._directory
        assert service.log
    assert not folder.exists()


def is_reserved(port: int) -> bool:
    """Without ``SO_REUSEADDR``, binding conflicts whenever the kernel's choice of a port would."""
    with socket.socket() as other:
        try:
            other.bind(("127.0.0.1", port))
        except OSError:
            return True
        return False


def test_ports_stay_reserved() -> None:
    with start_claimlock() as service:
        ports = [int(address.split(":")[1]) for address in (service.grpc_addr, service.http_addr)]
        service.stop()
        for port in (*ports, free_port()):
            assert is_reserved(port)
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", port))
    # The control. Another process could take one of the released ports by now.
    assert not all(map(is_reserved, ports))


def test_timed_out_wait_shows_its_evidence() -> None:
    seen = ["first"]
    with start_claimlock() as service:
        eventually(lambda: "redis is available" in service.log)
        with pytest.raises(AssertionError, match=r"(?s)last saw: False.*seen = \['first'\].*redis is available"):
            until(lambda: len(seen) == 2, within=0)


def test_server_pause_and_resume(name: str) -> None:
    with start_claimlock() as service, Claimlock(service.endpoint, call_timeout=20) as client:
        client.lock(name).release()
        service.pause()
        began = time.monotonic()
        threading.Timer(0.7, service.resume).start()
        client.lock(name).release()
        assert time.monotonic() - began > 0.5


def test_server_tolerates_a_data_loss(name: str) -> None:
    flags = ["--record-data-loss=flush"]
    with start_claimlock(flags=flags) as service, Claimlock(service.endpoint, call_timeout=20) as client:
        assert isinstance(client.begin(Request(name, on_lease_over="take_over")), outcome.Claimed)
    with (
        start_claimlock(flags=flags, environ={"CLAIMLOCK_REFUSE_CLAIMS_AFTER_DATA_LOSS": "true"}) as service,
        Claimlock(service.endpoint, call_timeout=20) as client,
        pytest.raises(CallFailed, match="data loss"),
    ):
        client.begin(Request(name, on_lease_over="take_over"))


def test_server_ignores_environment(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv("CLAIMLOCK_REDIS_URL", "not a URL")
    with (
        start_claimlock(environ={"CLAIMLOCK_MAX_RESPONSE_BODY": "1KiB"}) as service,
        Claimlock(service.endpoint) as client,
    ):
        assert isinstance(client.begin(Request(name, on_lease_over="take_over")), outcome.Claimed)


def test_missing_binary(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("CLAIMLOCK_BIN", str(tmp_path / "nothing"))
    with pytest.raises(BinaryMissing, match="nothing"):
        find_binary()
    monkeypatch.delenv("CLAIMLOCK_BIN")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(BinaryMissing, match="CLAIMLOCK_BIN"):
        find_binary()
    (tmp_path / "claimlock").touch(mode=0o755)
    assert find_binary() == str(tmp_path / "claimlock")


def test_binary_from_pip_target(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    wheel, target = tmp_path / "claimlock_server-1-py3-none-any.whl", tmp_path / "target"
    with zipfile.ZipFile(wheel, "w") as archive:
        script = zipfile.ZipInfo("claimlock_server-1.data/scripts/claimlock")
        script.external_attr = 0o100755 << 16
        archive.writestr(script, "")
        archive.writestr(
            "claimlock_server-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: claimlock-server\nVersion: 1"
        )
        archive.writestr("claimlock_server-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
        archive.writestr("claimlock_server-1.dist-info/RECORD", "")
    subprocess.run([sys.executable, "-m", "pip", "install", "--no-index", "--target", target, wheel], check=True)
    monkeypatch.delenv("CLAIMLOCK_BIN", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.syspath_prepend(target)
    assert find_binary() == str((target / "bin" / "claimlock").resolve())


def test_server_startup_failure(tmp_path: Path) -> None:
    program = tmp_path / "claimlock"
    program.write_text("#!/bin/sh\necho it is broken >&2\nexit 1\n")
    program.chmod(0o755)
    with pytest.raises(RuntimeError, match="it is broken"):
        start_claimlock(program)


@pytest.fixture
def echo() -> Iterator[str]:
    listener = socket.create_server(("127.0.0.1", 0))

    def serve(connection: socket.socket) -> None:
        with connection:
            try:
                while data := connection.recv(65536):
                    connection.sendall(data)
            except OSError:
                pass

    def accept() -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            threading.Thread(target=serve, args=(connection,), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    yield f"127.0.0.1:{listener.getsockname()[1]}"
    listener.close()


def connect(proxy: Proxy) -> socket.socket:
    host, port = proxy.addr.split(":")
    connection = socket.create_connection((host, int(port)), timeout=10)
    return connection


def hears(connection: socket.socket, within: float = 0.3) -> bytes | None:
    """Returns the bytes received: empty at EOF, or None on a timeout."""
    connection.settimeout(within)
    try:
        return connection.recv(100)
    except TimeoutError:
        return None
    except OSError:
        return b""


def test_proxy_modes(echo: str) -> None:
    with Proxy(echo) as proxy, connect(proxy) as connection:
        connection.sendall(b"one")
        assert hears(connection, 10) == b"one"
        proxy.delay(0.5)
        began = time.monotonic()
        connection.sendall(b"two")
        assert hears(connection, 10) == b"two"
        assert time.monotonic() - began >= 1
        for hold in (proxy.hold, proxy.hold_replies):
            hold()
            connection.sendall(b"held")
            assert hears(connection) is None
            proxy.pass_on()
            assert hears(connection, 10) == b"held"


@pytest.mark.parametrize("lose", ["swallow_replies", "black_hole"])
def test_resume_closes_lossy_connection(echo: str, lose: str) -> None:
    with Proxy(echo) as proxy, connect(proxy) as connection, connect(proxy) as other:
        eventually(lambda: proxy.connections == 2)
        getattr(proxy, lose)()
        connection.sendall(b"one")
        assert hears(connection) is None
        eventually(lambda: any(link.lost_bytes for link in list(proxy._links)))
        proxy.pass_on()
        assert hears(connection, 10) == b""
        other.sendall(b"two")
        assert hears(other, 10) == b"two"


def test_strand_spares_new_connections(echo: str) -> None:
    with Proxy(echo) as proxy, connect(proxy) as connection:
        eventually(lambda: proxy.connections == 1)
        proxy.strand()
        connection.sendall(b"one")
        assert hears(connection) is None
        with connect(proxy) as other:
            other.sendall(b"two")
            assert hears(other, 10) == b"two"
        assert hears(connection) is None
        proxy.pass_on()
        assert hears(connection, 10) == b""


def test_cut_closes_and_refuses(echo: str) -> None:
    with Proxy(echo) as proxy, connect(proxy) as connection:
        for _ in range(3):
            proxy.cut()
            assert hears(connection, 10) == b""
            with pytest.raises(ConnectionRefusedError):
                connect(proxy)
            proxy.pass_on()
            connection = connect(proxy)
            connection.sendall(b"one")
            assert hears(connection, 10) == b"one"


def test_fixtures_without_binary(pytester: pytest.Pytester) -> None:
    pytester.makeconftest('pytest_plugins = ["claimlock.testing.pytest_plugin"]')
    pytester.makepyfile("def test_it(claimlock_client): pass")
    environ = {**os.environ, "CLAIMLOCK_BIN": "/no/such/program"}
    for is_ci, outcomes in ((False, {"skipped": 1}), (True, {"errors": 1})):
        with pytest.MonkeyPatch.context() as patch:
            for key, value in environ.items():
                patch.setenv(key, value)
            patch.setenv("CI", "1") if is_ci else patch.delenv("CI", raising=False)
            result = pytester.runpytest_subprocess("-rs", "-p", "no:cacheprovider")
        result.assert_outcomes(**outcomes)
        assert "/no/such/program" in result.stdout.str()


@pytest.mark.parametrize("end", ["stop", "kill", "pause"])
def test_close_stops_the_store(end: str) -> None:
    with start_claimlock() as service, socket.socket(socket.AF_UNIX) as store:
        (path,) = (path for path in service._directory.rglob("*") if path.is_socket())
        store.connect(str(path))
        store.settimeout(10)
        getattr(service, end)()
        service.close()
        assert store.recv(1) == b""


def test_server_ends_with_a_killed_parent() -> None:
    program = "from claimlock.testing import *; print(start_claimlock().grpc_addr, flush=True); input()"

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        pipe, environ = subprocess.PIPE, {**os.environ, "TMPDIR": directory}
        with subprocess.Popen([sys.executable, "-c", program], stdin=pipe, stdout=pipe, env=environ) as parent:
            port = int(parent.stdout.readline().split(b":")[1])
            assert is_listening()
            parent.kill()
        eventually(lambda: not is_listening())


@pytest.mark.parametrize("year", [2001, 2101])
@pytest.mark.parametrize(("package", "freeze"), [("freezegun", "freeze_time"), ("time_machine", "travel")])
def test_frozen_clock(name: str, package: str, freeze: str, year: int) -> None:
    frozen = getattr(pytest.importorskip(package), freeze)(datetime.datetime(year, 1, 1), tick=False)
    with (
        start_claimlock() as service,
        Proxy(service.grpc_addr) as claimlock_proxy,
        Claimlock(claimlock_proxy.endpoint) as client,
        client.lock(name, lease=60) as lock,
        frozen,
    ):
        first, retry = (
            client.idempotent(Request(name, on_lease_over="take_over"), lambda _: datetime.datetime.now())
            for _ in range(2)
        )
        assert (retry.value, retry.replayed) == (first.value, True)
        on_the_stream(service)
        claimlock_proxy.hold()
        with hurried(client), pytest.raises(CallFailed):
            client.begin(Request(name, on_lease_over="take_over"))
        claimlock_proxy.pass_on()
        assert not lock.lost.is_set()
