"""Leases are renewed while the application's threads compete for the GIL."""

import pytest

from .test_processes import run

PROGRAM = """
import math, sys
from claimlock._core.util import gil

if is_control:
    gil._STARVED = math.inf
sys.setswitchinterval(0.0051)
interval = sys.getswitchinterval()
client = Claimlock(endpoint)
held = [client.lock(f"{name}-{number}", lease=5) for number in range(16)]
held += [client.begin(Request(f"{name}-{number}", lease=5, on_lease_over="take_over")).claim for number in range(16)]
until, lost = time.monotonic() + 8, threading.Event()

def compute():
    while time.monotonic() < until and not lost.is_set():
        if any(each.lost.is_set() for each in held):
            lost.set()

threads = [threading.Thread(target=compute) for _ in range(8)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
client.close()
until = time.monotonic() + 5
while sys.getswitchinterval() != interval and time.monotonic() < until:
    time.sleep(0.1)
print("lost" if lost.is_set() else "kept", sys.getswitchinterval() == interval)
"""


@pytest.mark.parametrize(("is_control", "expected"), [(False, "kept"), (True, "lost")])
def test_computing_threads(claimlock_service, name, is_control, expected):
    output = run(claimlock_service, name, f"{is_control = }{PROGRAM}", timeout=60)
    assert output.split() == [expected, "True"]
