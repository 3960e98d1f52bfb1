"""Compares the Python client's application CPU with a baseline client's and a rival's. See benches/README.md."""

import argparse
import json
import os
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.client import HTTPConnection
from itertools import pairwise
from pathlib import Path
from statistics import median
from subprocess import PIPE, Popen, check_output

ROWS = [f"{style}-{callers}" for style in ("blocking", "asyncio", "gevent", "fastapi") for callers in (1, 16)]
CHARGE = b'{"amount":1200,"currency":"EUR"}'
# Short turns expose every application to the same background load.
OPERATIONS_PER_TURN, WARM_UP_TURNS = 96, 4


def command(style: str, callers: int, variant: str) -> list[str]:
    python, endpoint = sys.executable, options.endpoint
    if variant == "baseline":
        python, endpoint = os.environ["BASELINE_PYTHON"], os.environ.get("BASELINE_ENDPOINT", endpoint)
    program, *words = ["middleware.py"] if style == "fastapi" else ["locks.py", style, str(callers)]
    patch = ["-m", "gevent.monkey"] if style == "gevent" else []
    return [python, *patch, str(Path(__file__).with_name(program)), *words, variant, endpoint, options.redis_socket]


class App:
    def __init__(self, stack: ExitStack, style: str, callers: int, variant: str) -> None:
        self.process = stack.enter_context(Popen(command(style, callers, variant), stdin=PIPE, stdout=PIPE, text=True))
        stack.callback(self.process.kill)
        self.count, self.latencies = OPERATIONS_PER_TURN // callers, list[float]()

    def read(self) -> float:
        assert self.process.stdout
        return float(self.process.stdout.readline())

    def turn(self) -> float:
        """Returns the CPU time of all the application's threads so far."""
        print(self.count, file=self.process.stdin, flush=True)
        return self.read()


class WebApp(App):
    def __init__(self, stack: ExitStack, style: str, callers: int, variant: str) -> None:
        super().__init__(stack, style, callers, variant)
        port, self.pool = int(self.read()), stack.enter_context(ThreadPoolExecutor(callers))
        self.connections = [HTTPConnection("127.0.0.1", port, timeout=60) for _ in range(callers)]
        key = str(uuid.uuid4())
        first, second = (self.is_charged(self.connections[0], key) for _ in range(2))
        assert (first, second) == (True, variant == "bare"), f"{variant} did not detect a duplicate"

    def is_charged(self, connection: HTTPConnection, key: str) -> bool:
        began = time.perf_counter()
        connection.request("POST", "/charges", CHARGE, {"Content-Type": "application/json", "Idempotency-Key": key})
        response = connection.getresponse()
        result = response.status, response.read(), response.getheader("Idempotency-Replayed")
        self.latencies.append(time.perf_counter() - began)
        return result == (201, CHARGE, None)

    def turn(self) -> float:
        def call(connection: HTTPConnection) -> bool:
            return all(self.is_charged(connection, str(uuid.uuid4())) for _ in range(self.count))

        assert all(self.pool.map(call, self.connections)), "unexpected response"
        self.connections[0].request("GET", "/cpu")
        return float(self.connections[0].getresponse().read())


def alternate(style: str, callers: int, variants: list[str]) -> tuple[dict[str, float], dict[str, float]]:
    """Returns each variant's median CPU time and latency per operation, in microseconds."""
    with ExitStack() as stack:
        apps = {each: (WebApp if style == "fastapi" else App)(stack, style, callers, each) for each in variants}
        totals = [{each: app.turn() for each, app in apps.items()} for _ in range(WARM_UP_TURNS)][-1:]
        until = time.monotonic() + options.seconds
        while time.monotonic() < until:
            totals.append({each: app.turn() for each, app in apps.items()})
    cpu = {each: median(b[each] - a[each] for a, b in pairwise(totals)) / OPERATIONS_PER_TURN * 1e6 for each in apps}
    warm = WARM_UP_TURNS * OPERATIONS_PER_TURN
    return cpu, {each: median(app.latencies[warm:]) * 1e6 for each, app in apps.items() if app.latencies}


def measure(style: str, callers: int) -> dict[str, float]:
    if style == "hold":
        return {each: float(check_output(command(style, callers, each))) * 1e6 for each in ("claimlock", "baseline")}
    others = ["powertools", "bare"] if style == "fastapi" else ["redis"]
    cpu, _ = alternate(style, callers, ["claimlock", "pipeline", "baseline", *others])
    return {each: used - cpu.get("bare", 0) for each, used in cpu.items()}


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("endpoint", nargs="?", default=os.environ.get("CLAIMLOCK_ENDPOINT"))
parser.add_argument("redis_socket", nargs="?", default=f"{os.environ.get('SERVER_DIR')}/data/redis.sock")
parser.add_argument("seconds", nargs="?", type=float, default=float(os.environ.get("SECONDS_EACH", "10")))
parser.add_argument("--rows", nargs="+", choices=[*ROWS, "hold-10000"], default=[*ROWS, "hold-10000"])
parser.add_argument("--middleware", action="store_true", help="print the FastAPI figures for ../run.sh instead")
options = parser.parse_args()
if options.middleware:
    baseline = ["baseline"] if "BASELINE_PYTHON" in os.environ else []
    cpu, latencies = alternate("fastapi", 1, ["bare", "redis", "claimlock", "powertools", *baseline])
    print(json.dumps({**latencies, "cpu": cpu}))
    sys.exit()
print(f"{'CPU, µs':22}{'this':>10}{'baseline':>10}{'ratio':>7}{'rival':>10}{'ratio':>7}")
for row in options.rows:
    cpu = measure(row.split("-")[0], int(row.split("-")[1]))
    others = [cpu[each] for each in ("baseline", "redis", "powertools") if each in cpu]
    for label, this in (row, cpu["claimlock"]), (f"{row} pipeline", cpu.get("pipeline")):
        if this:
            print(f"{label:22}{this:10.0f}", *(f"{other:9.0f}{this / other:7.2f}" for other in others), flush=True)
