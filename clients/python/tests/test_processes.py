"""Forks and process exit. Each test runs in a separate process."""

import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
import threading
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from claimlock import Claimlock, Request, outcome
from claimlock.testing import Service, start_claimlock

from .conftest import eventually
from .operator_ import is_held, lease_left, waiters
from .test_tls import certificates  # noqa: F401

_HEAD = """
import asyncio, contextlib, gc, os, signal, subprocess, sys, threading, time, traceback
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


GEVENT = "from gevent import monkey; monkey.patch_all()"
with_and_without_gevent = pytest.mark.parametrize("prelude", ["", GEVENT], ids=["threads", "gevent"])


def command(endpoint: str, name: str, program: str, prelude: str = "") -> list[str]:
    code = prelude + _HEAD + textwrap.dedent(program)
    return [sys.executable, "-W", "error::ResourceWarning", "-c", code, endpoint, name]


def run(service: Service, name: str, program: str, *, prelude: str = "", timeout: float = 120) -> str:
    """Runs a program, checks that it reports no error, and returns its output."""
    done = subprocess.run(
        command(service.endpoint, name, program, prelude), capture_output=True, text=True, timeout=timeout
    )
    assert done.returncode == 0, done.stderr
    assert not re.search("Traceback|Exception ignored|panicked", done.stderr), done.stderr
    return done.stdout


@with_and_without_gevent
@pytest.mark.parametrize("pipeline", [False, True])
def test_fork_during_calls(claimlock_service: Service, name: str, pipeline: bool, prelude: str) -> None:
    """Forks with a held lock, open streams, and calls in flight on other threads."""
    program = f"""
        client, parent = Claimlock(endpoint, pipeline={pipeline}), os.getpid()
        held = client.lock(name, end_on_close=True)
        stop, calls = threading.Event(), [0]
        def load(number):
            # Greenlets continue in a child.
            while not stop.is_set() and os.getpid() == parent:
                with client.lock(f"{{name}}-{{number}}", wait=10):
                    calls[0] += 1
        threads = [threading.Thread(target=load, args=(number,), daemon=True) for number in range(3)]
        for thread in threads:
            thread.start()
        def child():
            assert client.try_lock(name) is None
            with client.lock(name + "-child", wait=10) as lock:
                time.sleep(0.1)
                assert not lock.lost.is_set()
            forked(lambda: client.lock(name + "-grandchild", wait=10).release())
        for _ in range(10):
            forked(child)
            subprocess.run(["true"], check=True)
            subprocess.run(["true"], check=True, preexec_fn=lambda: None)
        stop.set()
        for thread in threads:
            thread.join(20)
            assert not thread.is_alive(), "a child took its response"
        assert not held.lost.is_set()
        assert calls[0] > 10, calls
        held.release()
        """
    run(claimlock_service, name, program, prelude=prelude)


@with_and_without_gevent
@pytest.mark.parametrize("before", ["pass", "use()", "use(); client.close()"])
def test_fork_of_idle_client(claimlock_service: Service, name: str, before: str, prelude: str) -> None:
    program = f"""
        client = Claimlock(endpoint)
        use = lambda: client.lock(name, wait=5).release()
        for _ in range(5):
            {before}
            forked(use)
        use()
        """
    run(claimlock_service, name, program, prelude=prelude)


def test_threads_fork_concurrently(claimlock_service: Service, name: str) -> None:
    # This hook runs after the client's, and lets another thread reach that one.
    prelude = "import os, time; os.register_at_fork(before=lambda: time.sleep(0.01))"
    program = """
        client = Claimlock(endpoint)
        use = lambda: client.lock(name, wait=20).release()
        for _ in range(4):
            threading.Thread(target=forked, args=(use,)).start()
        """
    run(claimlock_service, name, program, prelude=prelude, timeout=40)


@with_and_without_gevent
def test_child_inherits_no_grants(claimlock_service: Service, name: str, prelude: str) -> None:
    """The child leaves both blocks, and exits through the exit handlers and the garbage collector."""
    program = """
        client, request = Claimlock(endpoint), Request(name, on_lease_over="take_over")
        with client.lock(name, end_on_close=True) as lock, client.begin(request).claim as claim:
            if not (child := os.fork()):
                for use in (lock.release, lock.leave, claim.complete):
                    try:
                        use()
                    except WrongProcess as error:
                        assert str(os.getppid()) in str(error)
                    else:
                        raise AssertionError("it was used")
                assert lock.lost.is_set() and lock.lost.wait(5) and client.try_lock(name) is None
                sys.exit(0)
            ended(child)
            assert client.try_lock(name) is None and isinstance(client.begin(request), outcome.InFlight)
            assert not lock.lost.is_set()
        client.try_lock(name).release()
        """
    run(claimlock_service, name, program, prelude=prelude)


@pytest.mark.parametrize(
    ("options", "prelude", "is_freed"),
    [
        ("lease=3, lock_delay=0", "", True),
        ("lease=3, lock_delay=0", GEVENT, True),
        ("end_on_close=True", "", True),
        ("end_on_close=True", GEVENT, True),
        # The control: without the client's hooks, the child keeps the connection open.
        ("end_on_close=True", "import os; os.register_at_fork = lambda **_: None", False),
    ],
)
def test_child_outlives_holder(claimlock_service: Service, name: str, options, prelude, is_freed) -> None:
    """A child neither renews a lease nor keeps its connection open. The server detects a dead connection later."""
    program = f"""
        client = Claimlock(endpoint)
        lock = client.lock(name, {options})
        time.sleep(0.5)
        ended(begun(lambda: client.lock(name + "-child").release() or print(flush=True) or time.sleep(20)))
        """
    arguments = command(claimlock_service.endpoint, name, program, prelude)
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, start_new_session=True) as holder:
        assert holder.stdout.readline()
        assert is_held(claimlock_service, name)
        holder.kill()
        deadline = time.monotonic() + (1.5 if "end_on_close" in options else 10)
        eventually(lambda: not is_held(claimlock_service, name) or time.monotonic() > deadline)
        is_free = not is_held(claimlock_service, name)
        os.killpg(holder.pid, signal.SIGKILL)
    assert is_free == is_freed


def test_child_cannot_read_credentials(certificates: Path, tmp_path: Path, name: str) -> None:  # noqa: F811
    """As when a worker drops its privileges."""
    files, secret = shutil.copytree(certificates, tmp_path / "files"), "s" * 43
    (files / "secret").write_text(secret)
    (accepted := tmp_path / "accepted.toml").write_text(
        f'[[credential]]\nname = "a"\nsha256 = "{hashlib.sha256(secret.encode()).hexdigest()}"\n'
        'tenants = ["default"]\nroles = ["lock"]\n'
    )
    tls = {"cert": "server.pem", "key": "server.key", "client-ca": "ca.pem"}
    flags = [f"--credentials-file={accepted}", *(f"--tls-{it}-file={certificates / tls[it]}" for it in tls)]
    program = f"""
        os.chdir({str(files)!r})
        tls = dict(ca_file="ca.pem", client_cert_file="client.pem", client_key_file="client.key")
        client = Claimlock(endpoint.replace("http:", "https:"), credential_file="secret", **tls)
        for file in os.listdir():
            os.remove(file)
        time.sleep(1.2)
        forked(lambda: client.lock(name).release())
        """
    with start_claimlock(flags=flags) as service:
        run(service, name, program)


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
    program = """
        client = AsyncClaimlock(endpoint)
        async def work(resource):
            async with client.lock(resource, wait=10):
                pass
        async def main():
            async with client.lock(name, end_on_close=True):
                waiter = asyncio.create_task(work(name))
                await asyncio.to_thread(forked, lambda: asyncio.run(work(name + "-child")))
                forked(lambda: asyncio.run(work(name + "-child")))
            await waiter
        asyncio.run(main())
        forked(lambda: asyncio.run(work(name)))
        """
    run(claimlock_service, name, program)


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


@with_and_without_gevent
def test_exit_with_daemon_threads(claimlock_service: Service, claimlock_client: Claimlock, name: str, prelude) -> None:
    """They repeat their calls after any error. An exit handler that runs after the client's can still use it."""
    program = """
        client = Claimlock(endpoint)
        def repeat(resource):
            while True:
                with contextlib.suppress(ClaimlockError), client.lock(resource):
                    pass
        for resource in (name, name + "-1", name + "-2"):
            threading.Thread(target=repeat, args=(resource,), daemon=True).start()
        time.sleep(0.3)
        """
    handler = "import atexit; atexit.register(lambda: print(client.lock(name + '-last').release()))"
    with claimlock_client.lock(name):
        assert run(claimlock_service, name, program, prelude=f"{prelude}\n{handler}") == "0.0\n"
        eventually(lambda: not waiters(claimlock_service, name))


@pytest.mark.parametrize("block", ["lock(name)", "begin(Request(name, on_lease_over='take_over')).claim"])
def test_exit_with_suspended_generator(claimlock_service: Service, name: str, block: str) -> None:
    program = f"""
        def rows():
            with Claimlock(endpoint).{block}:
                yield
        next(suspended := rows())
        """
    run(claimlock_service, name, program)


def test_first_call_in_gevent_thread_pool(claimlock_service: Service, name: str) -> None:
    """The hub of that thread stops running when the call returns. A dropped handle must still stop renewing."""
    program = """
        import gevent
        client = Claimlock(endpoint)
        gevent.get_hub().threadpool.apply(client.leader, [name])
        client.lock(name, lease=1, lock_delay=0)
        client.lock(name, wait=10).release()
        """
    run(claimlock_service, name, program, prelude=GEVENT)


def test_exit_with_server_down(claimlock_service: Service, name: str) -> None:
    program = """
        from claimlock.testing import Proxy
        proxy = Proxy(endpoint.removeprefix("http://"))
        lock = Claimlock(proxy.endpoint).lock(name)
        proxy.black_hole()
        print(time.monotonic())
        """
    began = run(claimlock_service, name, program)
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
