"""Fixed leases and hashed names in Python. The rules that all clients share are conformance cases."""

import asyncio
import gc
import hashlib
import logging
import subprocess
import sys
import time
from contextlib import nullcontext

import pytest

pytest.importorskip("psycopg")
pytest.importorskip("celery")

from celery import Celery

from claimlock import Claimlock, Invalid, LeaseLost, LockHeld, LossReason, locked
from claimlock._core.util.deferred import resolve
from claimlock.celery import current_lock, locked_task

from .conftest import eventually
from .operator_ import is_held, lease_left
from .test_processes import run
from .test_step_drivers import entered


@pytest.fixture(params=["sync", "async"])
def client(request, claimlock_client):
    return claimlock_client if request.param == "sync" else claimlock_client.as_async()


def call(result):
    """The result of a call of either client."""
    return asyncio.run(resolve(result))


def hashed(name):
    return "utf8-sha256:" + hashlib.sha256(name.encode()).hexdigest()


@pytest.mark.parametrize("renew", [False, True])
@pytest.mark.parametrize(
    "attempt",
    ["client.try_lock(name, lease=60, renew={})", "asyncio.run(client.as_async().try_lock(name, lease=60, renew={}))"],
    ids=["sync", "async"],
)
@pytest.mark.parametrize("across", ["calls", "forks", "exits"])
def test_throttle(claimlock_service, name, across, attempt, renew):
    program = f"""
        import asyncio, gc, logging
        logging.basicConfig(stream=sys.stdout, level=logging.WARNING)
        client = Claimlock(endpoint)
        def attempt():
            if {attempt.format(renew)}:
                os.write(1, b"ran\\n")  # One write, because the client's thread logs.
        def attempt_and_flush():
            attempt()
            gc.collect()
            client.close()
    """
    loop = {
        "calls": "for _ in range(5): attempt_and_flush()",
        "forks": "client.leader(name); [forked(attempt_and_flush) for _ in range(5)]",
        "exits": "attempt()",
    }[across]
    outputs = [run(claimlock_service, name, f"{program}    {loop}") for _ in range(5 if across == "exits" else 1)]
    lines = "".join(outputs).splitlines()
    assert [line for line in lines if not (renew and "handle was dropped" in line)] == ["ran"]


def test_dropped_lock_keeps_no_state_and_expires_quietly(claimlock_service, client, name, caplog):
    assert call(client.try_lock(name, lease=60, renew=False))
    signal = call(client.try_lock(f"{name}-short", lease=1, renew=False)).lost
    gc.collect()
    assert call(signal.wait())
    del signal
    eventually(lambda: not client._core.connection().held)
    assert is_held(claimlock_service, name)
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.parametrize("action", ["hand_over", "outlast", "close and outlast"])
def test_block_leaves_the_lock(claimlock_service, claimlock_client, client, name, action):
    async def main():
        lease = 60 if action == "hand_over" else 1
        async with entered(client.lock(name, lease=lease, lock_delay=60, renew=False)) as lock:
            if action == "hand_over":
                return lock.hand_over()
            # Neither yields to the event loop, so an asynchronous block is not cancelled.
            if action == "close and outlast":
                claimlock_client.close(timeout=0.1)
            return time.sleep(1.1)  # noqa: ASYNC251

    async def adopt(ticket):
        async with entered(client.adopt_lock(ticket)) as lock:
            assert lock.resource == name

    with nullcontext() if action == "hand_over" else pytest.raises(LeaseLost):
        ticket = asyncio.run(main())
    assert claimlock_client.try_lock(name) is None
    if action == "hand_over":
        asyncio.run(adopt(ticket))
        assert not is_held(claimlock_service, name)


def test_undelivered_adoption_goes_back_to_the_ticket(claimlock_client, name):
    ticket = claimlock_client.lock(name, holder="web", lease=60, renew=False).hand_over()

    async def main():
        adopting = asyncio.ensure_future(claimlock_client.as_async().adopt_lock(ticket, holder="worker"))
        await asyncio.sleep(0)
        # The blocked loop keeps the grant from its task, although the native client has it.
        eventually(lambda: claimlock_client.leader(name).holder == "worker")
        adopting.cancel()
        await asyncio.wait([adopting])
        assert adopting.cancelled()

    asyncio.run(main())
    eventually(lambda: claimlock_client.leader(name).holder == "web")
    claimlock_client.adopt_lock(ticket).release()


def test_bad_adoption_leaves_the_ticket(client, claimlock_client, name):
    giver = claimlock_client.lock(name, lease=60, renew=False)
    ticket = giver.hand_over()
    for options in {"lease": 0}, {"lease": -1}, {"holder": "x" * 256}:
        with pytest.raises(Invalid, match=next(iter(options))):
            call(client.adopt_lock(ticket, **options))
    with pytest.raises(ValueError, match="NaN"):
        call(client.adopt_lock(ticket, lease=float("nan")))
    with pytest.raises(ValueError, match="malformed") as raised:
        call(client.adopt_lock(ticket + "\ud800"))
    assert giver.token not in repr(raised.value)
    claimlock_client.adopt_lock(ticket).release()


@pytest.mark.parametrize("kind", ["function", "coroutine", "task"])
@pytest.mark.parametrize("ending", ["returns", "raises", "expires"])
def test_decorators(claimlock_service, claimlock_client, name, kind, ending):
    resource = name + "x" * 300
    options = {"lease": 1.5, "lock_delay": 60, "renew": False, "client": claimlock_client}

    async def body(resource, lock):
        if ending == "expires":
            await resolve(lock.lost.wait())
            return
        await resolve(lock.renew(60))
        assert lease_left(claimlock_service, hashed(resource)) > 30
        if ending == "raises":
            raise ZeroDivisionError

    work = {
        "function": locked("{resource}", lock_as="lock", **options)(lambda resource, lock: call(body(resource, lock))),
        "coroutine": locked("{resource}", lock_as="lock", **options)(body),
        "task": locked_task("{resource}", **options)(lambda resource: call(body(resource, current_lock()))),
    }[kind]
    errors = {"raises": ZeroDivisionError, "expires": LeaseLost}
    with pytest.raises(errors[ending]) if ending in errors else nullcontext():
        call(work(resource))
    assert (claimlock_client.try_lock(resource) is None) == (ending == "expires")
    with pytest.raises(TypeError, match="invalid resource"):
        call(work(f"{resource}{object()}"))


def test_task_retry_gets_a_new_lock(claimlock_client, name):
    tokens = []

    @Celery(set_as_current=False).task(shared=False, autoretry_for=(ZeroDivisionError,))
    @locked_task(name, lease=60, renew=False, client=claimlock_client)
    def task():
        tokens.append(current_lock().fencing_token)
        return 1 / (len(tokens) - 1)

    assert task.apply().get() == 1
    assert tokens[0] < tokens[1]


def test_fence(claimlock_service, claimlock_client, db, name):
    def fence(lock):
        with db.transaction():
            lock.fence(db)
        query = "SELECT tenant, resource, token FROM claimlock_fences WHERE resource = ANY(%s)"
        assert db.execute(query, [forms]).fetchall() == [("acme", forms[1], lock.fencing_token)]

    forms = [f"{name}:Zoë", hashed(f"{name}:Zoë")]
    for form in forms:
        with claimlock_client.lock(form, tenant="acme") as lock:
            fence(lock)
    giver = claimlock_client.lock(forms[0], tenant="acme", lease=3, renew=False)
    with Claimlock(claimlock_service.endpoint) as worker:
        adopted = worker.adopt_lock(giver.hand_over())
        fence(adopted)
        assert adopted.fencing_token > giver.fencing_token
        assert adopted.lost.wait(20)
        for lock, reason in (giver, LossReason.RELEASED), (adopted, LossReason.NOT_RENEWED):
            with pytest.raises(LeaseLost) as lost:
                fence(lock)
            assert lost.value.loss.reason is reason


_HOLDER = """
import sys, time, psycopg
from claimlock import Claimlock, LeaseLost
endpoint, postgres, name, renew = sys.argv[1:]
db = psycopg.connect(postgres, autocommit=True)
lock = Claimlock(endpoint).lock(name, lease=2, renew=renew == "True")
for _ in range(10):
    print("progress", flush=True)
    time.sleep(0.3)
    lock.renew()
print("hung", flush=True)
sys.stdin.readline()
try:
    with db.transaction():
        lock.fence(db)
        db.execute("INSERT INTO orders (key) VALUES (%s)", [name + " holder"])
except LeaseLost as lost:
    print(lost.__cause__)
"""


@pytest.mark.parametrize("renew", [False, True])
def test_standby_replaces_a_hung_holder(claimlock_service, claimlock_client, postgres, db, name, renew):
    command = [sys.executable, "-c", _HOLDER, claimlock_service.endpoint, postgres, name, str(renew)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        while (line := holder.stdout.readline()) == "progress\n":
            assert claimlock_client.try_lock(name) is None
        assert line == "hung\n"
        with (
            pytest.raises(LockHeld) if renew else nullcontext(),
            claimlock_client.lock(name, wait=6) as standby,
            db.transaction(),
        ):
            standby.fence(db)
            db.execute("INSERT INTO orders (key) VALUES (%s)", [f"{name} standby"])
        database_error, _ = holder.communicate("\n", timeout=30)
    assert holder.returncode == 0
    assert ("no longer holds" in database_error) != renew
    writes = db.execute("SELECT key FROM orders WHERE starts_with(key, %s)", [name]).fetchall()
    assert writes == [(f"{name} holder" if renew else f"{name} standby",)]
