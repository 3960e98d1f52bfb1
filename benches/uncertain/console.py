"""Compares the console's first page of uncertain claims on a small and a large store, with CLAIMLOCK_BIN."""

import statistics
import subprocess
import time
from contextlib import ExitStack

import httpx

from claimlock.testing import find_binary, start_claimlock

SIZES = [(50, 2_000), (5_000, 200_000)]
LOAD = ["bench", "claim", "--in-flight=50", "--warm-up=0s", "--duration=30m", "--retention=1h"]


def start(stack: ExitStack, uncertain: int, keys: int) -> str:
    binary, endpoint = str(find_binary()), f"--endpoint=http://{stack.enter_context(start_claimlock()).grpc_addr}"
    for kind, count in [("--uncertain", uncertain), ("--complete", keys - uncertain)]:
        subprocess.run([binary, *LOAD, kind, f"--count={count}", endpoint], check=True, capture_output=True)
    console = stack.enter_context(subprocess.Popen([binary, "console", endpoint], stdout=subprocess.PIPE, text=True))
    stack.callback(console.kill)
    assert console.stdout
    return str(console.stdout.readline().strip())


def load(http: httpx.Client, url: str) -> float:
    response = http.get(url + "claims")
    assert response.text.count("checkbox") >= SIZES[0][0]
    return response.elapsed.total_seconds() * 1000


with ExitStack() as stack, httpx.Client(trust_env=False) as http:
    urls = [start(stack, *size) for size in SIZES]
    time.sleep(31)  # The default lease.
    rounds = [[load(http, url) for url in urls] for _ in range(200)]
    small, large = (statistics.median(times) for times in zip(*rounds, strict=True))
    print(f"Median of 200 loads: {large:.1f} ms against {small:.1f} ms, ratio {large / small:.2f}")
