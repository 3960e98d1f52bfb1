"""Tasks for the worker of test_celery.py. Their runs are recorded in the broker's Redis."""

import os
import threading
import time
from decimal import Decimal
from typing import Any

from celery import Celery, Task
from celery.signals import task_postrun
from redis import Redis

from claimlock import NoEffect, default_client
from claimlock.celery import current_claim, current_lock, idempotent_task, locked_task

BROKER = os.environ["TEST_BROKER"]
# Kill tests need fast redelivery. Other workers must keep their messages, however busy the machine is.
IS_KILLED = "TEST_IS_KILLED" in os.environ
app = Celery("tests", broker=BROKER, backend=BROKER)
app.conf.update(
    task_acks_late=True,
    worker_prefetch_multiplier=1,
    # A killed worker's messages are redelivered after this many seconds, checked once a second.
    broker_transport_options={
        "visibility_timeout": 3 if IS_KILLED else 3600,
        "unacked_restore_interval": 1,
        "unacked_restore_throttle": 1,
    },
    broker_connection_retry_on_startup=True,
)
told = Redis.from_url(BROKER, decode_responses=True)

if "TEST_FORKS" in os.environ:
    # Simulates an application that uses the client at import time, before the pool forks.
    default_client().lock("before the fork", wait=0).release()


def note(task: str, what: Any = 1) -> int:
    return int(told.rpush(f"did:{task}", str(what)))


@task_postrun.connect
def note_the_end(task_id: str, **_: Any) -> None:
    """Counts finished deliveries, including skipped ones, which have no result."""
    told.incr(f"over:{task_id}")


def wait_for(gate: str) -> None:
    while not told.exists(f"gate:{gate}"):
        time.sleep(0.02)


@app.task
@idempotent_task(scope="tasks", on_lease_over="take_over", lease=2 if IS_KILLED else 60)
def charge(run: str, gate: str | None = None) -> dict[str, Any]:
    claim = current_claim()
    assert claim is not None
    note(run, f"attempt {claim.attempt} taken over {claim.taken_over} {claim.downstream_key('payment')[:8]}")
    if gate is not None:
        wait_for(gate)
    return {"run": run, "by": claim.attempt}


@app.task(bind=True, default_retry_delay=0, max_retries=2)
@idempotent_task(scope="tasks", on_lease_over="take_over")
def retried(self: Task, run: str) -> str:
    claim = current_claim()
    assert claim is not None
    if note(run, f"attempt {claim.attempt} taken over {claim.taken_over}") < 3:
        raise self.retry(exc=RuntimeError("not yet"))
    return "done"


@app.task(autoretry_for=(Exception,), default_retry_delay=0, max_retries=2)
@idempotent_task(scope="tasks", on_lease_over="mark_uncertain")
def autoretried(run: str, harmless: bool) -> str:
    if note(run) < 2:
        raise NoEffect("nothing was changed") if harmless else RuntimeError("who knows")
    return "done"


@app.task(bind=True)
@idempotent_task(
    scope="tasks", key="order-{run}", fingerprint=lambda run, amount, note_of: amount, on_lease_over="take_over"
)
def by_key(self: Task, run: str, amount: int, note_of: str = "") -> int:
    note(run)
    return amount


@app.task
@idempotent_task(scope="tasks", on_lease_over="take_over", in_flight="ignore")
def ignored(run: str, gate: str) -> str:
    note(run)
    wait_for(gate)
    return "done"


@app.task
@idempotent_task(scope="tasks", key="{run}", on_lease_over="take_over")
def priced(run: str, amount: Decimal) -> Decimal:
    note(run)
    return amount


@app.task
def kept(run: str) -> None:
    """Starts a block that ends when the exit of the pool process signals it."""
    lock = default_client().lock(run, lease=600).__enter__()
    threading.Thread(target=lambda: lock.lost.wait() and lock.__exit__(None, None, None), daemon=True).start()


@app.task
@idempotent_task(scope="tasks", on_lease_over="take_over")
def unserialisable(run: str) -> str | None:
    note(run)
    return object()  # type: ignore[return-value]


@app.task
@idempotent_task(
    scope="tasks",
    key="{run}",
    on_lease_over="take_over",
    store_as=lambda value: {"id": 7},
    restore=lambda stored: stored["id"],
)
def referenced(run: str) -> str:
    note(run)
    return "a name that is not kept"


@app.task
@locked_task("account/{account}")
def alone(account: str, run: str) -> None:
    lock = current_lock()
    assert lock is not None
    note(run, f"in {lock.fencing_token}")
    time.sleep(0.3)
    note(run, f"out {lock.fencing_token}")


@app.task
@locked_task(lambda account: account, held="skip")
def only_one(account: str) -> None:
    note(account)


@app.task
@idempotent_task(scope="tasks", on_lease_over="mark_uncertain")
@locked_task("{account}")
def once_and_alone(account: str, run: str) -> str:
    note(run)
    return "done"
