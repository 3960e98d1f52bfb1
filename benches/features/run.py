"""Times each feature through each interface, at a usual size and at ten times that. See benches/README.md."""

import argparse
import asyncio
import atexit
import os
import random
import re
import resource
import signal
import statistics
import subprocess
import sys
import time
import warnings
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import scenarios as s
from interfaces import Cli, Driver, Grpc, Interface, Json, Orders
from trial import Cost, Trial

RUST = os.environ["RUST_PROGRAMS"] + "/claimlock-rust"
# A driver uses its client's internals, so it comes from the same directory, unless the client is a wheel.
PYTHON = next(filter(Path.is_dir, map(Path, [os.environ["PYTHON_CLIENT"], "clients/python"]))) / "conformance"
INTERFACES: dict[str, Callable[[], Interface]] = {
    "grpc": Grpc,
    "json": Json,
    "cli": Cli,
    "rust": partial(Driver, f"{RUST}-driver"),
    "go": partial(Driver, "target/go/conformance", "driver"),
    "java": partial(Driver, "clients/java/conformance/run.sh", "Driver"),
    "node": partial(Driver, "node", "clients/typescript/dist/bundled/driver.js"),
    "python": partial(Driver, sys.executable, f"{PYTHON}/driver.py", "--mode=sync"),
    "asyncio": partial(Driver, sys.executable, f"{PYTHON}/driver.py", "--mode=async"),
    "gateway": partial(Orders, f"{RUST}-orders", "--gateway"),
    "axum": partial(Orders, f"{RUST}-orders"),
    "net/http": partial(Orders, "target/go/conformance", "orders"),
    "spring": partial(Orders, "clients/java/conformance/run.sh", "Orders"),
    "express": partial(Orders, "node", "clients/typescript/dist/bundled/orders-express.js"),
    "fastapi": partial(Orders, sys.executable, f"{PYTHON}/orders_fastapi.py"),
}
API, CLI, CLIENTS = ["grpc", "json"], ["cli"], ["rust", "go", "java", "node", "python", "asyncio"]
WEB = ["gateway", "axum", "net/http", "spring", "express", "fastapi"]


class Feature(NamedTuple):
    scenario: Callable[[Trial], Awaitable[None]]
    interfaces: list[str]
    size: int
    unit: str
    twin: str = ""  # a feature that does the same work per unit


FEATURES = {
    "claims": Feature(s.claims, API + CLI + CLIENTS, 16, "key"),
    "idempotent": Feature(partial(s.blocks, command="idempotent"), CLI + CLIENTS, 16, "key"),
    "large-results": Feature(partial(s.claims, is_large=True), API + CLI + CLIENTS, 100, "KiB"),
    "fingerprints": Feature(s.fingerprints, API + CLI + CLIENTS, 200, "member"),
    "checkpoints": Feature(s.checkpoints, API + CLI + CLIENTS, 6, "KiB"),
    "duplicates": Feature(s.waiting_duplicates, API + CLI + CLIENTS, 16, "waiter"),
    "locks": Feature(s.locks, API + CLI + CLIENTS, 16, "lock"),
    "lock-blocks": Feature(partial(s.blocks, command="withLock"), CLI + CLIENTS, 16, "lock"),
    "contended": Feature(s.contended, API + CLI + CLIENTS, 16, "grant"),
    "shared": Feature(s.shared, API + CLI + CLIENTS, 16, "holder", twin="locks"),
    "fixed-leases": Feature(partial(s.locks, is_fixed=True), API + CLI + CLIENTS, 16, "lock"),
    "hand-over": Feature(partial(s.locks, is_fixed=True, is_handed_over=True), CLIENTS, 16, "lock"),
    "groups": Feature(partial(s.blocks, command="lockAll"), CLI + CLIENTS, 100, "lock", twin="locks"),
    "elections": Feature(partial(s.blocks, command="lead"), CLI + CLIENTS, 5, "term"),
    "watchers": Feature(s.watchers, API + CLIENTS, 100, "watcher-s"),
    "held-leases": Feature(s.held_leases, CLIENTS, 300, "lease-s"),
    "waiters-on-20": Feature(partial(s.waiters, locks=20), API + CLIENTS, 400, "waiter-s"),
    "waiters-on-1": Feature(partial(s.waiters, locks=1), API + CLIENTS, 400, "waiter-s", twin="waiters-on-20"),
    "list-claims": Feature(partial(s.listing, method="ListClaims"), API + CLI, 500, "row"),
    "list-uncertain": Feature(partial(s.listing, method="ListUncertainClaims"), API + CLI, 500, "row"),
    "list-locks": Feature(partial(s.listing, method="ListLocks"), API + CLI, 500, "row"),
    "resolve": Feature(s.resolve, CLI, 100, "claim"),
    "web": Feature(s.requests, WEB, 16, "key"),
    "web-requests": Feature(partial(s.requests, large="request"), WEB, 200, "member"),
    "web-responses": Feature(partial(s.requests, large="response"), WEB, 100, "KiB"),
}


async def measure(feature: Feature, name: str) -> list[Cost]:
    """Returns the median costs at both sizes, in a new application."""
    directory, server = Path(os.environ["SERVER_DIR"]), int(os.environ["SERVER_PID"])
    [address] = re.findall(r"HTTP on ([\d.]+:\d+)", (directory / "server.out").read_text())
    redis_cli = ["redis-cli", "-s", f"{directory}/data/redis.sock"]
    empty = [*redis_cli, "--eval", "benches/compare/delete-data.lua"]
    info = await asyncio.to_thread(subprocess.check_output, [*redis_cli, "INFO", "server"])
    [redis] = map(int, re.findall(rb"process_id:(\d+)", info))
    interface, direct, rng = INTERFACES[name](), Json(), random.Random(options.seed)
    new_trial = partial(Trial, interface, direct, f"http://{address}/metrics", [server, redis], rng)

    async def repeat(size: int) -> Cost:
        trial, end = new_trial(round(size * options.scale)), time.monotonic() + options.seconds
        while not trial.costs or time.monotonic() < end:
            await trial.until_waiting(0)
            await asyncio.to_thread(subprocess.check_output, empty)
            await feature.scenario(trial)
        return Cost(*map(statistics.median, zip(*trial.costs, strict=True)))

    async with asyncio.timeout(120 * max(options.scale, 1) + 3 * options.seconds), AsyncExitStack() as stack:
        await interface.start(stack)
        await direct.start(stack)
        if not feature.unit.endswith("-s"):
            await repeat(feature.size)  # warms up
        return [await repeat(feature.size), await repeat(10 * feature.size)]


def worst_ratio(cost: Cost, other: Cost) -> tuple[float, str]:
    """Ignores the parts of a cost that are below a tenth of its CPU time, whose ratios are noise."""
    return max((a / b, part) for part, a, b in zip(Cost._fields, cost, other, strict=True) if a > sum(cost[1:]) / 10)


def report(results: dict[tuple[str, str], list[Cost]]) -> None:
    rows = []
    for (name, interface), (usual, large) in results.items():
        feature = FEATURES[name]
        peers = CLIENTS if interface in CLIENTS else WEB if interface in WEB else []
        fastest = min(((results[name, peer][1].app, peer) for peer in peers if (name, peer) in results), default=None)
        twin = results.get((feature.twin, interface))
        gaps = [worst_ratio(large, usual), (large.app / fastest[0], fastest[1]) if fastest else None]
        gaps.append(worst_ratio(large, twin[1]) if twin else None)
        cells = [name, interface, f"{feature.size * options.scale:.0f}", feature.unit]
        cells += (f"{part:.1f}" for part in (usual.time, *large))
        cells += (f"{gap[0]:.1f}:{gap[1]}" if gap else "-" for gap in gaps)
        rows.append((max(gap[0] for gap in gaps if gap), cells))
    header = ["feature", "interface", "size", "unit", "time@1x", "time", "app", "server", "redis"]
    print("Microseconds per unit, at ten times the size unless marked")
    for cells in [[*header, "growth", "fastest", "twin"], *(cells for _, cells in sorted(rows, reverse=True))]:
        print("{:15}{:10}{:>4} {:10}{:>9}{:>9}{:>9}{:>8}{:>8}  {:13}{:15}{}".format(*cells))


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--features", nargs="+", choices=FEATURES, default=list(FEATURES))
parser.add_argument("--interfaces", nargs="+", choices=INTERFACES, default=list(INTERFACES))
parser.add_argument("--seconds", type=float, default=0.3, help="how long to repeat each size")
parser.add_argument("--scale", type=float, default=1, help="multiplies the sizes")
parser.add_argument("--seed", type=int, default=1)
options = parser.parse_args()
signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the applications are stopped too
warnings.filterwarnings("ignore", category=FutureWarning, module="google.protobuf")
# A JSON waiter needs a connection of its own.
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
results: dict[tuple[str, str], list[Cost]] = {}
atexit.register(report, results)  # also after an interrupt
cases = [(name, each) for name in options.features for each in options.interfaces]
cases = [(name, each) for name, each in cases if each in FEATURES[name].interfaces]
for name, interface in cases:
    try:
        results[name, interface] = asyncio.run(measure(FEATURES[name], interface))
        print(name, interface, *(f"{p:.1f}" for cost in results[name, interface] for p in cost), file=sys.stderr)
    except Exception as error:
        print(f"FAILED: {name} {interface}: {error!r:.500}", flush=True)
sys.exit(len(results) < len(cases))
