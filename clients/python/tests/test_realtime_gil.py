"""Renewals do not depend on the GIL, unless the interpreter is stuck."""

import pytest

from .test_processes import GEVENT, run

_PROGRAM = """
import concurrent.futures, ctypes
from claimlock._core import connection

connection.STALL_LIMIT = stall_limit or connection.STALL_LIMIT
hold_gil, block = ctypes.PyDLL(None).sleep, ctypes.CDLL(None).sleep

def compute(seconds):
    def work():
        ready.wait()
        while time.monotonic() < until[0]:
            pass
    until = []
    ready = threading.Barrier(64, lambda: until.append(time.monotonic() + seconds))
    with concurrent.futures.ThreadPoolExecutor(64) as pool:
        for _ in range(64):
            pool.submit(work)

def freeze(seconds):
    import freezegun
    with freezegun.freeze_time("2020-01-01") as clock:
        clock.tick(86_400)
        time.sleep(seconds)

client = Claimlock(endpoint)
lock = client.lock(name, lease=3, lock_delay=0)
claim = client.begin(Request(name, lease=3, on_lease_over="take_over")).claim
globals()[work](5)
print(lock.lost.reason and lock.lost.loss.detail, claim.lost.is_set())
# The server agrees, and the client still works.
print(client.try_lock(name, renew=False, lease=1) is not None)
"""


@pytest.mark.parametrize(
    ("work", "stall_limit", "prelude", "is_lost"),
    [
        ("compute", None, "", False),
        ("hold_gil", None, "", False),
        ("hold_gil", 0.5, "", True),
        ("block", 2, "", False),
        ("block", 2, GEVENT, False),
        ("freeze", 2, "", False),
    ],
)
def test_leases_outlast(claimlock_service, name, work, stall_limit, prelude, is_lost) -> None:
    output = run(claimlock_service, name, f"{work = }; {stall_limit = }{_PROGRAM}", prelude=prelude)
    lost = "renewals stopped because the interpreter held the GIL for 500ms True\nTrue\n"
    assert output == (lost if is_lost else "None False\nFalse\n")
