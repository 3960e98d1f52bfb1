"""Celery tasks in real workers, on a real broker."""

import gc
import importlib
import os
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from decimal import Decimal
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

pytest.importorskip("celery")
pytest.importorskip("redis")

from celery import Celery
from celery.app.trace import build_tracer
from redis import Redis

from claimlock import CallFailed, Claimlock, ErrorKind, Mismatch, Uncertain
from claimlock.celery import Postponed, current_claim, idempotent_task, locked_task
from claimlock.testing import Proxy, Service

from .conftest import eventually, hurried
from .shared.harness import free_port

HERE = Path(__file__).parent


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    program = shutil.which("redis-server") or shutil.which("valkey-server")
    if program is None:
        if os.environ.get("CI"):
            pytest.fail("there is no redis-server to be Celery's broker")
        pytest.skip("there is no redis-server to be Celery's broker")
    port = free_port()
    folder = tmp_path_factory.mktemp("broker")
    server = subprocess.Popen(
        [program, "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(folder)],
        stdout=subprocess.DEVNULL,
    )
    try:
        with Redis(port=port) as redis:
            eventually(lambda: _answers(redis))
        yield f"redis://127.0.0.1:{port}/0"
    finally:
        server.kill()
        server.wait()


def _answers(redis: Redis) -> bool:
    try:
        return bool(redis.ping())
    except Exception:
        return False


@pytest.fixture(scope="module")
def tasks(broker: str, claimlock_service: Service) -> Iterator[ModuleType]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TEST_BROKER", broker)
        patch.setenv("CLAIMLOCK_ENDPOINT", claimlock_service.endpoint)
        patch.syspath_prepend(str(HERE))
        yield importlib.import_module("celery_tasks")
    # An AsyncResult unsubscribes when it is collected. Without the broker, that blocks a later test's thread.
    gc.collect()


@contextmanager
def worker(endpoint: str, log: Path, *flags: str, is_killed: bool = False) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a worker. ``is_killed`` enables fast redelivery, for a worker to be killed and for its successor."""
    command = [
        sys.executable,
        "-m",
        "celery",
        "-A",
        "celery_tasks",
        "worker",
        "--concurrency",
        "2",
        "--loglevel",
        "info",
    ]
    environ = {
        **os.environ,
        "CLAIMLOCK_TENANT": "",
        "CLAIMLOCK_ENDPOINT": endpoint,
        "PYTHONPATH": os.pathsep.join([str(HERE), *sys.path]),
        "TEST_FORKS": "1",
        **({"TEST_IS_KILLED": "1"} if is_killed else {}),
    }
    with open(log, "wb") as output:
        process = subprocess.Popen(
            [*command, "--without-gossip", "--without-mingle", "--hostname", uuid.uuid4().hex, *flags],
            env=environ,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        eventually(lambda: b" ready." in log.read_bytes() or process.poll() is not None, within=60)
        assert process.poll() is None, log.read_text()
        yield process
    finally:
        kill(process)


def kill(process: subprocess.Popen[bytes]) -> None:
    """Kills the worker and its pool processes together."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@pytest.fixture(scope="module")
def running(
    tasks: ModuleType, claimlock_service: Service, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[subprocess.Popen[bytes]]:
    with worker(claimlock_service.endpoint, tmp_path_factory.mktemp("worker") / "log") as process:
        yield process


@pytest.fixture
def did(tasks: ModuleType) -> Callable[[str], list[str]]:
    def done(run: str) -> list[str]:
        listed: list[str] = tasks.told.lrange(f"did:{run}", 0, -1)
        return listed

    return done


@pytest.mark.usefixtures("running")
class TestIdempotentTasks:
    def test_duplicate_delivery_runs_once(self, tasks: ModuleType, did: Any, name: str) -> None:
        first = tasks.charge.apply_async((name,), {"gate": name}, task_id=name)
        eventually(lambda: did(name))
        # The second delivery finds the first in flight, and is postponed until it finishes.
        tasks.charge.apply_async((name,), {"gate": name}, task_id=name)
        eventually(lambda: first.state == "RETRY")
        tasks.told.set(f"gate:{name}", 1)
        eventually(lambda: first.state == "SUCCESS")
        tasks.charge.apply_async((name,), {"gate": name}, task_id=name)
        assert first.get(timeout=30) == {"run": name, "by": 1}
        # The first, the second (postponed and redelivered at least once), and the third.
        eventually(lambda: over(tasks, name) >= 4)
        assert len(did(name)) == 1

    def test_manual_retry_reuses_claim(self, tasks: ModuleType, did: Any, name: str) -> None:
        assert tasks.retried.delay(name).get(timeout=30) == "done"
        assert did(name) == [
            "attempt 1 taken over False",
            "attempt 2 taken over True",
            "attempt 3 taken over True",
        ]

    def test_retry_after_no_effect_runs(self, tasks: ModuleType, did: Any, name: str) -> None:
        assert tasks.autoretried.delay(name, harmless=True).get(timeout=30) == "done"
        assert len(did(name)) == 2

    def test_unknown_effect_is_uncertain(self, tasks: ModuleType, did: Any, name: str) -> None:
        with pytest.raises(Uncertain):
            tasks.autoretried.delay(name, harmless=False).get(timeout=30)
        assert len(did(name)) == 1

    def test_argument_key_deduplicates(self, tasks: ModuleType, did: Any, name: str) -> None:
        assert tasks.by_key.delay(name, 5, note_of="a").get(timeout=30) == 5
        assert tasks.by_key.delay(name, 5, note_of="b").get(timeout=30) == 5
        assert len(did(name)) == 1
        with pytest.raises(Mismatch):
            tasks.by_key.delay(name, 6, note_of="c").get(timeout=30)

    def test_different_decimal_mismatches(self, tasks: ModuleType, did: Any, name: str) -> None:
        assert tasks.priced.delay(name, Decimal(10)).get(timeout=30) == Decimal(10)
        assert tasks.priced.delay(amount=Decimal(10), run=name).get(timeout=30) == Decimal(10)
        with pytest.raises(Mismatch):
            tasks.priced.delay(name, Decimal(9999)).get(timeout=30)
        assert len(did(name)) == 1

    def test_drop_in_flight_duplicate(self, tasks: ModuleType, did: Any, name: str) -> None:
        first = tasks.ignored.apply_async((name, name), task_id=name)
        eventually(lambda: did(name))
        tasks.ignored.apply_async((name, name), task_id=name)
        eventually(lambda: over(tasks, name) >= 1)
        tasks.told.set(f"gate:{name}", 1)
        assert first.get(timeout=30) == "done"
        assert len(did(name)) == 1

    def test_non_json_result_completes(self, tasks: ModuleType, did: Any, name: str) -> None:
        first = tasks.unserialisable.apply_async((name,), task_id=name)
        eventually(lambda: first.ready())
        tasks.unserialisable.apply_async((name,), task_id=name)
        eventually(lambda: over(tasks, name) >= 2)
        assert len(did(name)) == 1

    def test_store_as_and_restore(self, tasks: ModuleType, did: Any, name: str) -> None:
        assert tasks.referenced.delay(name).get(timeout=30) == "a name that is not kept"
        assert tasks.referenced.delay(name).get(timeout=30) == 7
        assert len(did(name)) == 1


@pytest.mark.usefixtures("running")
class TestLockedTasks:
    def test_mutual_exclusion(self, tasks: ModuleType, did: Any, name: str) -> None:
        results = [tasks.alone.delay(name, name) for _ in range(4)]
        for result in results:
            result.get(timeout=60)
        lines = did(name)
        assert len(lines) == 8
        for entered, left in zip(lines[::2], lines[1::2], strict=True):
            assert entered.replace("in", "out") == left
        tokens = [int(line.split()[1]) for line in lines[::2]]
        assert tokens == sorted(set(tokens))

    def test_skip_when_locked(self, tasks: ModuleType, did: Any, name: str, claimlock_client: Claimlock) -> None:
        with claimlock_client.lock(name, wait=0):
            skipped = tasks.only_one.delay(name)
            eventually(lambda: over(tasks, skipped.id) >= 1)
        assert did(name) == []
        tasks.only_one.delay(name).get(timeout=30)
        assert did(name) == ["1"]

    def test_busy_lock_has_no_effect(self, tasks: ModuleType, did: Any, name: str, claimlock_client: Claimlock) -> None:
        with claimlock_client.lock(name, wait=0):
            result = tasks.once_and_alone.delay(name, name)
            eventually(lambda: result.state == "RETRY")
        assert result.get(timeout=60) == "done"
        assert len(did(name)) == 1


def test_killed_worker_takeover(
    tasks: ModuleType, did: Any, claimlock_service: Service, name: str, tmp_path: Path, running: Any
) -> None:
    # A queue of its own, so that the other tests' worker does not take the message.
    with worker(claimlock_service.endpoint, tmp_path / "first", "--queues", name, is_killed=True) as first:
        result = tasks.charge.apply_async((name,), {"gate": name}, task_id=name, queue=name)
        eventually(lambda: did(name))
        kill(first)
    tasks.told.set(f"gate:{name}", 1)
    with worker(claimlock_service.endpoint, tmp_path / "second", "--queues", name, is_killed=True):
        assert result.get(timeout=60) == {"run": name, "by": 2}
    first_try, second_try = did(name)
    assert first_try.startswith("attempt 1 taken over False")
    assert second_try.startswith("attempt 2 taken over True")
    # The payment provider receives the same key.
    assert first_try.split()[-1] == second_try.split()[-1]


def test_pool_exit_closes_the_client(
    tasks: ModuleType, claimlock_service: Service, claimlock_client: Claimlock, name: str, tmp_path: Path
) -> None:
    with worker(claimlock_service.endpoint, tmp_path / "log", "--queues", name, "--max-tasks-per-child", "1"):
        tasks.kept.apply_async((name,), queue=name).get(timeout=30)
        claimlock_client.lock(name, wait=30).release()


def test_direct_call_is_unprotected() -> None:
    app = Celery()

    @app.task
    @idempotent_task(scope="tasks", on_lease_over="take_over")
    def doubled(number: int) -> int:
        assert current_claim() is None
        return 2 * number

    assert doubled(2) == 4


def test_wrong_decorator_order() -> None:
    task = Celery().task(test_direct_call_is_unprotected)
    with pytest.raises(TypeError, match=r"@app\.task"):
        idempotent_task(scope="tasks", on_lease_over="take_over")(task)
    with pytest.raises(TypeError, match=r"@app\.task"):
        locked_task("report")(task)


def deliver(function: Any, task_id: str, **headers: Any) -> Any:
    """Runs a task as a worker does."""
    function.__name__ = "task"
    task = Celery(broker="memory://", set_as_current=False).task(function, shared=False, acks_late=True)
    return build_tracer(task.name, task, app=task.app)(task_id, (), {}, {"id": task_id, **headers}).info


@pytest.mark.parametrize("nested", [False, True])
def test_outage_postpones(claimlock_proxy: Proxy, name: str, nested: bool) -> None:
    claimlock_proxy.cut()
    with Claimlock(claimlock_proxy.endpoint) as client, hurried(client, 0.05):
        for protect in (
            idempotent_task(scope="tasks", on_lease_over="take_over", client=client),
            locked_task(name, client=client),
        ):
            work = protect(lambda: None)
            error = deliver((lambda work=work: work()) if nested else work, name).retval
            assert isinstance(error, CallFailed if nested else Postponed)


def test_no_skip_on_own_undelivered_lock(claimlock_client: Claimlock, name: str) -> None:
    class LosesReply:
        def acquire(self, request: Any, wait: float) -> None:
            claimlock_client.acquire(request, wait=wait).leave()
            raise CallFailed("no response", kind=ErrorKind.UNAVAILABLE)

    work = locked_task(name, held="skip", client=LosesReply())(lambda: None)
    headers = deliver(work, name).retval.sig.options["headers"]
    assert [deliver(work, name, **each).state for each in (headers, {})] == ["RETRY", "IGNORED"]


def test_nested_postponement_keeps_the_key(claimlock_client: Claimlock, name: str) -> None:
    inner = locked_task(name, client=claimlock_client)(lambda: None)
    outer = idempotent_task(scope="tasks", on_lease_over="mark_uncertain", client=claimlock_client)(lambda: inner())
    with claimlock_client.lock(name):
        assert [type(deliver(outer, name).retval) for _ in range(2)] == [Postponed, Uncertain]


def over(tasks: ModuleType, task_id: str) -> int:
    """Counts finished deliveries. A message in transit from the queue to a worker is not visible anywhere."""
    return int(tasks.told.get(f"over:{task_id}") or 0)


def test_non_ascii_names(claimlock_client: Claimlock, name: str) -> None:
    runs = []

    @Celery(set_as_current=False).task(shared=False)
    @idempotent_task(scope="tasks", on_lease_over="take_over", client=claimlock_client)
    def überweisen() -> None:
        runs.append(1)

    for _ in range(2):
        überweisen.apply(task_id=f"{name}-ü").get()
    assert runs == [1]
