"""Closing with running work, and errors and leases in worker pools."""

import inspect
import pickle
import subprocess
import sys
from typing import Any

import pytest

from claimlock import Claimlock, ErrorKind, Loss, LossReason, Request, Response, errors, outcome
from claimlock.testing import Service


@pytest.mark.parametrize("cls", [it for it in vars(errors).values() if hasattr(it, "with_traceback")])
def test_errors_survive_pickling(cls: Any) -> None:
    values = {"kind": ErrorKind.QUOTA, "retry_after": 1, "loss": Loss(LossReason.FORCED), "response": Response(201)}
    error = cls("text", **{name: values[name] for name in values.keys() & inspect.signature(cls.__init__).parameters})
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (cls, "text", vars(error))


def test_close_keeps_a_running_lock(claimlock_client: Claimlock, name: str) -> None:
    with claimlock_client.lock(name) as lock:
        claimlock_client.close(0.2)
        assert lock.lost.is_set()
        assert claimlock_client.try_lock(name) is None
    assert claimlock_client.try_lock(name)


def test_close_keeps_a_running_claim(claimlock_client: Claimlock, name: str) -> None:
    def work(claim: Any) -> None:
        claimlock_client.close(0.2)
        assert isinstance(claimlock_client.begin(Request(name, on_lease_over="take_over")), outcome.InFlight)

    assert [claimlock_client.idempotent(Request(name, on_lease_over="take_over"), work).replayed for _ in range(2)] == [
        False,
        True,
    ]


_GEVENT = """
import asyncio, os, signal, sys, gevent, claimlock
os.register_at_fork(after_in_child=lambda: signal.alarm(20))
monkey.patch_all()
client = claimlock.Claimlock(sys.argv[1])
def work():
    # end_on_close opens the renewal stream at once. asyncio.run fails if it sees the client's loop.
    with client.lock(sys.argv[2], end_on_close=True):
        asyncio.run(asyncio.sleep(0.1))
gevent.joinall([gevent.spawn(work) for _ in range(3)], raise_error=True)
with client.lock(sys.argv[2], end_on_close=True):
    gevent.sleep(0.1)
    assert os.waitpid(os.fork() or os._exit(0), 0)[1] == 0
"""


@pytest.mark.parametrize("before_import", ["monkey.patch_all()", ""])
def test_gevent(claimlock_service: Service, name: str, before_import: str) -> None:
    pytest.importorskip("gevent")
    code = f"from gevent import monkey; {before_import}{_GEVENT}"
    subprocess.run([sys.executable, "-c", code, claimlock_service.endpoint, name], check=True, timeout=60)
