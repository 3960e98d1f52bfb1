"""Forks and process exit. Each test runs in a separate process."""

import json
import os
import signal
import subprocess
import sys
import textwrap
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from claimlock import Claimlock, Request, outcome
from claimlock.testing import Service

from .conftest import eventually
from .operator_ import is_held, lease_left

_HEAD = """
import multiprocessing, os, sys, threading, time, traceback
from claimlock import *
endpoint, name = sys.argv[1:3]

def begun(work):
    child = os.fork()
    if child == 0:
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return child

def ended(child):
    until = time.monotonic() + 30
    while time.monotonic() < until:
        pid, status = os.waitpid(child, os.WNOHANG)
        if pid:
            assert status == 0, f"the child ended with {status}"
            return
        time.sleep(0.01)
    os.kill(child, 9)
    os.waitpid(child, 0)
    raise AssertionError("the child hangs")

def forked(work):
    ended(begun(work))
"""


def run(service: Service, name: str, program: str, *, timeout: float = 120) -> str:
    """Runs a program, checks that it reports no error, and returns its output."""
    done = subprocess.run(
        [
            sys.executable,
            "-W",
            "error::ResourceWarning",
            "-c",
            _HEAD + textwrap.dedent(program),
            service.endpoint,
            name,
        ],
        capture_output=True,
        text=True,
        timeout=timeout,
    )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    assert "Exception ignored" not in done.stderr, done.stderr
    # grpc logs this if it does not prepare for a fork. The child may then abort.
    assert "skipping fork() handlers" not in done.stderr, done.stderr
    return done.stdout


@pytest.mark.parametrize("pipeline", [False, True])
def test_parent_and_child_survive_fork(claimlock_service: Service, name: str, pipeline: bool) -> None:
    """Forks with a held lock, open streams, and calls in flight on other threads."""
    said = run(
        claimlock_service,
        name,
        """
        client = Claimlock(endpoint, pipeline=PIPELINE)
        held = client.lock(name, lease=10)
        time.sleep(1.3)
        stop, calls = threading.Event(), [0]
        def load(number):
            while not stop.is_set():
                with client.lock(f"{name}-{number}", wait=10):
                    calls[0] += 1
        threads = [threading.Thread(target=load, args=(number,), daemon=True) for number in range(3)]
        for thread in threads:
            thread.start()
        def child():
            assert client.try_lock(name) is None
            with client.lock(name + "-child", wait=10) as lock:
                time.sleep(0.2)
                assert not lock.lost.is_set()
            forked(lambda: client.lock(name + "-grandchild", wait=10).release())
        for _ in range(10):
            forked(child)
        stop.set()
        for thread in threads:
            thread.join(20)
        assert not held.lost.is_set()
        assert calls[0] > 10, calls
        held.release()
        print("done")
        """.replace("PIPELINE", str(pipeline)),
    )
    assert said == "done\n"


def test_child_inherits_no_grants(claimlock_service: Service, name: str) -> None:
    run(
        claimlock_service,
        name,
        """
        import gc
        client = Claimlock(endpoint)
        with client.lock(name) as lock:
            def child():
                global lock
                for use in (lock.release, lock.leave):
                    try:
                        use()
                    except WrongProcess as told:
                        assert str(os.getppid()) in str(told)
                    else:
                        raise AssertionError("it was used")
                lock.__exit__(None, None, None)
                del lock
                gc.collect()
                client.close()
            keep = lock
            forked(child)
            lock = keep
            assert client.try_lock(name) is None
            assert not lock.lost.is_set()
        client.try_lock(name).release()
        """,
    )


def test_fork_before_first_call(claimlock_service: Service, name: str) -> None:
    run(
        claimlock_service,
        name,
        """
        client = Claimlock(endpoint)
        forked(lambda: client.lock(name, wait=5).release())
        client.lock(name, wait=5).release()
        """,
    )


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_multiprocessing_shares_lock(claimlock_service: Service, name: str, method: str, tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        textwrap.dedent(
            """
            import multiprocessing, sys, threading, time
            from claimlock import Claimlock
            endpoint, name, method = sys.argv[1:4]
            client = Claimlock(endpoint)

            def work(number):
                with client.lock(name, wait=30) as lock:
                    time.sleep(0.05)
                    return lock.fencing_token

            def leave(number):
                # Exit signals the block, and waits for it to end.
                lock = client.lock(f"{name}-{number}").__enter__()
                end = lambda: lock.lost.wait() and lock.__exit__(None, None, None)
                threading.Thread(target=end, daemon=True).start()

            if __name__ == "__main__":
                work(0)
                context = multiprocessing.get_context(method)
                with context.Pool(3) as pool:
                    tokens = pool.map(work, range(9))
                assert len(set(tokens)) == 9
                child = context.Process(target=leave, args=(1,))
                child.start()
                child.join(30)
                assert child.exitcode == 0
                client.lock(f"{name}-1", wait=1).release()
                print("done")
            """
        )
    )
    done = subprocess.run(
        [sys.executable, str(program), claimlock_service.endpoint, name, method],
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.stdout == "done\n", done.stderr
    assert "Traceback" not in done.stderr, done.stderr


def test_fork_with_asyncio(claimlock_service: Service, name: str) -> None:
    run(
        claimlock_service,
        name,
        """
        import asyncio
        client = AsyncClaimlock(endpoint)
        async def work(resource):
            async with client.lock(resource, wait=10):
                pass
        async def main():
            async with client.lock(name):
                await asyncio.sleep(1.2)
                await asyncio.to_thread(forked, lambda: asyncio.run(work(name + "-child")))
                await work(name + "-parent")
        asyncio.run(main())
        forked(lambda: asyncio.run(work(name)))
        """,
    )


@pytest.mark.stress
def test_fork_during_send(claimlock_service: Service, name: str) -> None:
    """Delays grpc's sender thread at a fork, as a busy machine can, while it holds a lock that grpc needs to pause
    its other threads."""
    run(
        claimlock_service,
        name,
        """
        from grpc import _common
        wait_once = _common._wait_once
        def held_up(wait, timeout, then):
            wait_once(wait, timeout, None)
            if then is not None:
                time.sleep(0.005)
                then()
        _common._wait_once = held_up
        client = Claimlock(endpoint, call_timeout=20)
        held = [client.lock(f"{name}-{number}", lease=10) for number in range(100)]
        time.sleep(1.2)
        for _ in range(6):
            forked(lambda: client.lock(name, wait=20).release())
        """,
    )


def test_rapid_forks(claimlock_service: Service, name: str) -> None:
    """The next fork starts before a thread that grpc paused for the previous one has resumed, and lasts until it
    does."""
    run(
        claimlock_service,
        name,
        """
        # Registered before grpc's handler, so it runs after it.
        os.register_at_fork(before=lambda: time.sleep(0.05))
        client = Claimlock(endpoint)
        with client.lock(name, lease=10) as lock:
            time.sleep(1.3)
            for _ in range(3):
                children = [begun(lambda: client.lock(name + "-child", wait=20).release()) for _ in range(5)]
                for child in children:
                    ended(child)
            assert not lock.lost.is_set()
        """,
    )


@pytest.mark.stress
def test_fork_during_stream_read(claimlock_service: Service, name: str) -> None:
    """The reader wakes a few times a second and takes a lock that grpc needs in the child. Here it holds the lock
    longer."""
    run(
        claimlock_service,
        name,
        """
        from grpc import _common
        wait_once = _common._wait_once
        def held_up(wait, timeout, then):
            wait_once(wait, timeout, then)
            if threading.current_thread().name == "claimlock-stream":
                time.sleep(0.2)
        _common._wait_once = held_up
        client = Claimlock(endpoint)
        with client.lock(name, lease=10) as lock:
            time.sleep(1.3)
            for _ in range(4):
                for child in [begun(lambda: None) for _ in range(5)]:
                    ended(child)
                    time.sleep(0.03)
            assert not lock.lost.is_set()
        """,
    )


def test_waiter_connections_survive_fork(claimlock_service: Service, name: str) -> None:
    run(
        claimlock_service,
        name,
        """
        from claimlock._core.transport import transport
        # Simulates thousands of waiters.
        transport._MAX_PRIMARY_WAITERS = transport._MAX_WAITERS = 1
        client = Claimlock(endpoint)
        held = client.lock(name)
        def wait():
            with client.lock(name, wait=60):
                got.append(1)
        def share(number):
            threads = [threading.Thread(target=wait) for _ in range(number)]
            for thread in threads:
                thread.start()
            return threads
        got, threads = [], share(4)
        def child():
            got.clear()
            for thread in share(2):
                thread.join(60)
            assert len(got) == 2, got
        until = time.monotonic() + 20
        while len(client._core.connection().transport._channels) < 4:
            assert time.monotonic() < until
            time.sleep(0.01)
        children = [begun(child) for _ in range(3)]
        held.release()
        for thread in threads:
            thread.join(60)
        assert len(got) == 4, got
        for each in children:
            ended(each)
        """,
    )


@pytest.mark.stress
def test_fork_with_stalled_network(claimlock_service: Service, name: str) -> None:
    """Messages that the stream did not accept are resent."""
    run(
        claimlock_service,
        name,
        """
        from claimlock.testing import Proxy
        from claimlock.v1 import coordination_pb2 as pb
        proxy = Proxy(endpoint.removeprefix("http://"))
        client, direct = Claimlock(proxy.endpoint, pipeline=True, call_timeout=90), Claimlock(endpoint)
        client.claim(pb.ClaimRequest(key=name))
        proxy.hold()
        told = []
        large = pb.CompleteRequest(key=name, claim_token="t" * 16, response=pb.StoredResponse(body=bytes(60_000_000)))
        def complete():
            try:
                client.complete(large)
            except Invalid as error:
                told.append(error)
        sending = threading.Thread(target=complete)
        sending.start()
        time.sleep(0.5)
        began = time.monotonic()
        forked(lambda: direct.lock(name).release())
        assert time.monotonic() - began < 10
        proxy.pass_on()
        sending.join(90)
        assert told, "the service refuses it as too large"
        """,
    )


def test_subprocesses_are_safe(claimlock_service: Service, name: str) -> None:
    run(
        claimlock_service,
        name,
        """
        import subprocess
        client = Claimlock(endpoint)
        with client.lock(name):
            for _ in range(20):
                subprocess.run(["true"], check=True)
        """,
    )


def test_aborted_subprocess_keeps_lock(claimlock_service: Service, name: str) -> None:
    """With `preexec_fn`, Python closes the files of grpc's new threads in the child, which may abort it."""
    run(
        claimlock_service,
        name,
        """
        import subprocess
        client = Claimlock(endpoint)
        with client.lock(name) as lock:
            for _ in range(20):
                subprocess.run(["true"], preexec_fn=lambda: None)
            assert client.try_lock(name) is None
            assert not lock.lost.is_set()
        client.lock(name).release()
        """,
    )


def test_early_grpc_import_warns_at_fork(claimlock_service: Service, name: str) -> None:
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            "import grpc\n" + _HEAD + "client = Claimlock(endpoint)\nclient.lock(name).release()\nforked(lambda: None)",
            claimlock_service.endpoint,
            name,
        ],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert "GRPC_ENABLE_FORK_SUPPORT=1" in done.stderr


@pytest.mark.parametrize("how", ["end", "exit", "error", "thread", "asynchronous"])
def test_exit_keeps_handles(claimlock_service: Service, claimlock_client: Claimlock, name: str, how: str) -> None:
    program = f"""
        client = Claimlock(endpoint)
        lock = client.lock(name)
        claim = client.begin(Request(name, on_lease_over="take_over")).claim
        how = {how!r}
        if how == "exit":
            sys.exit(0)
        elif how == "thread":
            def hold():
                globals()["other"] = client.lock(name + "-other")
                time.sleep(0.5)
            threading.Thread(target=hold).start()
        elif how == "asynchronous":
            import asyncio
            async def main():
                globals()["other"] = await client.as_async().lock(name + "-other")
            asyncio.run(main())
        elif how == "error":
            try:
                raise ValueError
            except ValueError as error:
                globals()["kept"] = error
        """
    run(claimlock_service, name, program)
    assert claimlock_client.try_lock(name) is None
    assert isinstance(claimlock_client.begin(Request(name, on_lease_over="take_over")), outcome.InFlight)
    assert is_held(claimlock_service, name + "-other") == (how in ("thread", "asynchronous"))


def test_exit_with_server_down(claimlock_service: Service, name: str) -> None:
    began = run(
        claimlock_service,
        name,
        """
        from claimlock.testing import Proxy
        proxy = Proxy(endpoint.removeprefix("http://"))
        client = Claimlock(proxy.endpoint)
        lock = client.lock(name)
        proxy.black_hole()
        print(time.monotonic())
        """,
    )
    assert time.monotonic() - float(began) < 5


@pytest.fixture
def gunicorn(claimlock_service: Service, name: str, tmp_path: Path) -> Iterator[str]:
    pytest.importorskip("gunicorn")
    (tmp_path / "app.py").write_text(
        textwrap.dedent(
            f"""
            import json, os
            from claimlock import Claimlock

            client = Claimlock({claimlock_service.endpoint!r})
            kept = client.lock({name!r}, lease=10)

            def app(environ, start_response):
                with client.lock({name + "-request"!r}, wait=20) as lock:
                    body = json.dumps([os.getpid(), os.getppid(), lock.fencing_token]).encode()
                start_response("200 OK", [("Content-Length", str(len(body)))])
                return [body]
            """
        )
    )
    process = subprocess.Popen(
        [
            *(sys.executable, "-m", "gunicorn", "--preload", "--workers", "3", "--bind", "127.0.0.1:0"),
            *("--max-requests", "20", "app:app"),
        ],
        cwd=tmp_path,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(os.path.abspath(path) for path in sys.path if path)},
    )
    assert process.stderr is not None
    for line in process.stderr:
        if "Listening at: " in line:
            address = line.split("Listening at: ")[1].split()[0]
            break
    else:
        pytest.fail("gunicorn does not start")
    import threading

    threading.Thread(target=process.stderr.read, daemon=True).start()
    yield address
    process.send_signal(signal.SIGTERM)
    process.wait(40)


@pytest.mark.stress
def test_gunicorn_preload(gunicorn: str, claimlock_service: Service, name: str) -> None:
    """Workers end after twenty requests, so that the parent forks more while it holds a lock."""
    seen = set()
    tokens = []
    for _ in range(100):
        with urllib.request.urlopen(gunicorn, timeout=30) as answer:
            pid, _, token = json.load(answer)
        seen.add(pid)
        tokens.append(token)
    assert len(seen) > 3
    assert tokens == sorted(set(tokens))
    # The parent still holds and renews the lock.
    left = lease_left(claimlock_service, name)
    eventually(lambda: lease_left(claimlock_service, name) > left)


@pytest.mark.stress
def test_celery_prefork(claimlock_service: Service, name: str, tmp_path: Path) -> None:
    """The parent of the pool has used the client, and holds a lock; a worker is replaced after each two tasks."""
    pytest.importorskip("celery")
    (tmp_path / "tasks.py").write_text(
        textwrap.dedent(
            f"""
            import os
            from celery import Celery
            from claimlock import Claimlock

            app = Celery("tasks", broker="filesystem://", broker_transport_options={{
                "data_folder_in": "queue", "data_folder_out": "queue", "control_folder": "control",
            }})
            app.conf.broker_connection_retry_on_startup = True
            client = Claimlock({claimlock_service.endpoint!r})
            kept = client.try_lock({name!r}, lease=3)

            @app.task
            def work(number):
                with client.lock({name + "-task"!r}, wait=30) as lock:
                    with open("done", "a") as done:
                        done.write(f"{{os.getpid()}} {{os.getppid()}} {{lock.fencing_token}}\\n")
            """
        )
    )
    (tmp_path / "queue").mkdir()
    (tmp_path / "control").mkdir()
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join(os.path.abspath(path) for path in sys.path if path)}
    # Send before the worker starts, or it could read a half-written message.
    asking = "import tasks\nfor number in range(10): tasks.work.delay(number)\n"
    subprocess.run([sys.executable, "-c", asking], cwd=tmp_path, env=environ, check=True, timeout=60)
    log = tmp_path / "log"
    with log.open("w") as said:
        worker = subprocess.Popen(
            [
                *(sys.executable, "-m", "celery", "-A", "tasks", "worker", "--pool", "prefork", "-c", "2"),
                *("--max-tasks-per-child", "2", "--without-gossip", "--without-mingle", "--without-heartbeat"),
            ],
            cwd=tmp_path,
            env=environ,
            stderr=subprocess.STDOUT,
            stdout=said,
        )
    try:
        done = tmp_path / "done"
        eventually(lambda: done.exists() and len(done.read_text().splitlines()) == 10, within=90)
        lines = [line.split() for line in done.read_text().splitlines()]
        assert len({pid for pid, _, _ in lines}) >= 5
        assert {parent for _, parent, _ in lines} == {str(worker.pid)}
        tokens = [int(token) for _, _, token in lines]
        assert tokens == sorted(set(tokens))
    finally:
        worker.send_signal(signal.SIGTERM)
        try:
            worker.wait(15)
        except subprocess.TimeoutExpired:
            # On a busy machine, Celery's pool can deadlock on a lock that one of its processes held when
            # it exited, even without Claimlock.
            worker.kill()
            worker.wait()
        # pytest shows this if the test fails.
        print(log.read_text())
