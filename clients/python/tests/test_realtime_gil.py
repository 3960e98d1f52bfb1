"""Leases are renewed while the application's threads compete for the GIL."""

import pytest

from claimlock.testing import Service

from .test_processes import run

# Many leases and few threads, because the cost of each renewal is under test. One unlucky wait must not decide.
_PROGRAM = """
import grpc

class Interceptor(grpc.StreamStreamClientInterceptor):
    def intercept_stream_stream(self, proceed, details, requests):
        return proceed(details, requests)

if is_intercepted:
    connect = grpc.insecure_channel
    grpc.insecure_channel = lambda *args: grpc.intercept_channel(connect(*args), Interceptor())

client = Claimlock(endpoint)
held = [client.lock(f"{name}-{number}", lease=6) for number in range(40)]
held += [client.begin(Request(f"{name}-{number}", lease=6)).claim for number in range(40)]
keep_alive = client._core.connection().keep_alive
while keep_alive._state.name != "ACTIVE":
    time.sleep(0.01)
stream, until, lost = keep_alive._stream, time.monotonic() + 8, threading.Event()

def compute():
    while time.monotonic() < until and not lost.is_set():
        if any(each.lost.is_set() for each in held):
            lost.set()

threads = [threading.Thread(target=compute) for _ in range(4)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print(type(stream).__name__, "lost" if lost.is_set() else "kept")
"""


@pytest.mark.parametrize(("is_intercepted", "expected"), [(False, "PolledStream kept"), (True, "Stream lost")])
def test_computing_threads(claimlock_service: Service, name: str, is_intercepted: bool, expected: str) -> None:
    """The control has a grpc interceptor, so its renewals use grpc's public streaming API."""
    assert run(claimlock_service, name, f"{is_intercepted = }{_PROGRAM}", timeout=60).strip() == expected
