"""Lease expiry that the renewal loop has not yet reported."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from claimlock.testing import Service

_STOPPED = """
import sys, time
from claimlock import Claimlock
with Claimlock(endpoint=sys.argv[1]) as client:
    lock = client.lock(sys.argv[2], lease=1.0)
    # Read the clock first: the process may be stopped as soon as it prints.
    began = at = time.monotonic()
    print("held", flush=True)
    while at < began + 60:
        now = time.monotonic()
        if now - at > 2.0:
            print(lock.lost.is_set(), flush=True)
            break
        at = now
"""


def test_expiry_seen_after_process_pause(claimlock_service: Service, name: str) -> None:
    process = subprocess.Popen(
        [sys.executable, "-c", _STOPPED, claimlock_service.endpoint, name],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1] / "src")},
    )
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "held\n"
        os.kill(process.pid, signal.SIGSTOP)
        time.sleep(3.0)
        os.kill(process.pid, signal.SIGCONT)
        assert process.stdout.readline() == "True\n"
    finally:
        process.kill()
        process.communicate()
