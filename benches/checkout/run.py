"""Measures a checkout that charges a provider and inserts an order. benches/README.md describes the method."""

import argparse
import os
import signal
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from deployment import ENGINES, NEED_ISOLATION, ROOT, Deployment, is_isolated
from provider import Fault

from claimlock.testing import find_binary

CALLERS = 16
KILLS = 5
BASELINES = {"baseline", "baseline-function"}
# Longer than the default lease of 30 s, and than each rival's timeout.
RECOVERY_SECONDS = 40
FAULTS = {
    "After the charge, no retry": Fault(retried=False),
    "After the charge, retry": Fault(retried=True),
    "The same, provider ignores keys": Fault(retried=True, deduplicated=False),
    "Before the charge arrives, retry": Fault(retried=True, charged=False),
}
CPU = "CPU of all processes, ms"
COMMITS = """
SELECT sum(count) FILTER (WHERE "resource_manager/record_type" = 'Transaction/COMMIT'), sum(combined_size)
FROM pg_get_wal_stats(%s, pg_current_wal_flush_lsn(), true)
"""


def warm_up(deployment: Deployment) -> None:
    """Each pooled connection needs about ten checkouts to prepare and plan its statements."""
    count, deadline = len(deployment.load(CALLERS, 1)), time.monotonic() + 8
    while count < 400 and time.monotonic() < deadline:
        count += len(deployment.load(CALLERS, 1))


def measure(deployment: Deployment, seconds: float) -> dict[str, float]:
    alone = deployment.load(1, seconds / 3)
    [(position,)] = deployment.db.execute("SELECT pg_current_wal_flush_lsn()")
    # The provider runs in this process, which otherwise only waits.
    before = deployment.cpu() | {"provider": time.process_time() * 1000}
    start = time.perf_counter()
    latencies = deployment.load(CALLERS, seconds)
    elapsed, count = time.perf_counter() - start, len(latencies)
    after = {"provider": time.process_time() * 1000} | deployment.cpu()
    [(commits, wal)] = deployment.db.execute(COMMITS, [position])
    cpu = {role: (after[role] - before[role]) / count for role in after}
    return {
        CPU: sum(cpu.values()),
        **{f"  {role}": cpu.get(role, 0) for role in ("application", "server", "Redis", "PostgreSQL", "provider")},
        "Checkouts per second": count / elapsed,
        "p50 of one caller, ms": statistics.median(alone),
        f"p95 of {CALLERS} callers, ms": statistics.quantiles(latencies, n=20, method="inclusive")[-1],
        "PostgreSQL commits": float(commits) / count,
        "PostgreSQL WAL, KiB": float(wal) / 1024 / count,
    }


def kill(deployment: Deployment) -> None:
    """Kills the application while it waits for the provider in every kind of fault, and restarts it."""
    faults = {f"killed-{kind}-{n}": fault for kind, fault in enumerate(FAULTS.values()) for n in range(KILLS)}
    deployment.provider.faults = faults
    deployment.call("submit", list(faults))
    deadline = time.monotonic() + 10
    while len(deployment.provider.held) < len(faults):
        if time.monotonic() > deadline:
            raise SystemExit(f"{deployment.variant}: not every checkout reached the provider within 10 s")
        time.sleep(0.05)
    deployment.app.kill()
    deployment.app.wait()
    deployment.start_app()
    deployment.call("submit", [key for key, fault in faults.items() if fault.retried])


def damage(deployment: Deployment, fault: Fault) -> str:
    keys = {key for key, each in deployment.provider.faults.items() if each == fault}
    return f"{len(keys - deployment.orders())}; {sum(len(deployment.provider.charges[key]) > 1 for key in keys)}"


def row(label: str, cells: list[str]) -> None:
    print(f"{label:33}", *(f"{cell:>17}" for cell in cells), flush=True)


def report_costs(deployments: list[Deployment], rounds: int, seconds: float) -> None:
    samples: dict[str, list[dict[str, float]]] = {each.variant: [] for each in deployments}
    for number in range(rounds):
        print(f"round {number + 1} of {rounds}", file=sys.stderr)
        for each in deployments[:: -1 if number % 2 else 1]:
            samples[each.variant].append(measure(each, seconds))
    for each in deployments:
        if {key: len(charges) for key, charges in each.provider.charges.items()} != dict.fromkeys(each.orders(), 1):
            raise SystemExit(f"{each.variant}: the charges do not match the orders")
    row("Per checkout", list(samples))
    for label in samples[deployments[0].variant][0]:
        row(label, [f"{statistics.median(sample[label] for sample in each):.2f}" for each in samples.values()])
    cpu = {variant: [sample[CPU] for sample in each] for variant, each in samples.items()}
    row("CPU, range of the rounds", [f"{min(each):.1f}-{max(each):.1f}" for each in cpu.values()])
    for ours in (variant for variant in ("steps", "resumable") if variant in cpu):
        ratios = [statistics.median(cpu[ours]) / statistics.median(each) for each in cpu.values()]
        row(f"CPU of {ours} / this column", [f"{ratio:.2f}" for ratio in ratios])


def report_kills(deployments: list[Deployment]) -> None:
    for each in deployments:
        kill(each)
    time.sleep(RECOVERY_SECONDS)
    print(f"\nOf {KILLS} killed checkouts: missing orders; duplicate charges")
    for label, fault in FAULTS.items():
        row(label, [damage(each, fault) for each in deployments])


def succeeds(*command: str | Path) -> bool:
    return subprocess.call(command, cwd=ROOT, stdout=sys.stderr) == 0


def install_and_isolate(variants: list[str]) -> None:
    """Installs the rivals, and then replaces this process with one that runs those available, in a namespace."""
    # PostgreSQL refuses to run as root, so other users keep their ID.
    user = ["--map-current-user", "--keep-caps"] if os.geteuid() else []
    namespace = ["unshare", "--net", *user, "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    if not succeeds(*namespace, "true"):
        print("warning: cannot create a network namespace", flush=True)
        namespace = []
    available = []
    for variant in variants:
        engine = ENGINES[variant]
        if engine in NEED_ISOLATION and not namespace:
            print(f"SKIPPED {variant}: it runs only in a network namespace", flush=True)
        elif engine not in ("sql", "claimlock") and not succeeds(ROOT / "scripts/install-needs.sh", engine):
            print(f"SKIPPED {variant}: it cannot be installed", flush=True)
        else:
            available.append(variant)
    if not available:
        raise SystemExit("no variant is left to measure")
    command = [*namespace, sys.executable, *sys.argv, "--installed", "--only", ",".join(available)]
    os.execvp(command[0], command)


def main() -> None:
    parser = argparse.ArgumentParser(prog="benches/run.sh checkout", description=__doc__)
    parser.add_argument("--only", metavar="LIST", help=f"comma-separated variants: {', '.join(ENGINES)}")
    parser.add_argument("--baseline", metavar="COMMIT", help="adds its bare steps; --only can name baseline-function")
    parser.add_argument("--rounds", type=int, default=7, help="default: %(default)s")
    parser.add_argument("--seconds", type=float, default=3, help="of load per variant and round; default: %(default)s")
    parser.add_argument("--no-kills", action="store_true", help="measures only the costs, which saves a minute")
    parser.add_argument("--installed", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    selected = set(args.only.split(",") if args.only else ENGINES.keys() - BASELINES)
    if unknown := selected - ENGINES.keys():
        parser.error(f"no such variant: {', '.join(unknown)}; expected: {', '.join(ENGINES)}")
    if args.rounds < 1 or args.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    builds = dict.fromkeys(selected, (find_binary(), ROOT))
    if args.baseline:
        release = Path("target/released", args.baseline)
        source, binary = release / "source", os.environ.get("BASELINE_BIN") or release / "claimlock"
        if not all((ROOT / path).exists() or succeeds("make", path) for path in (source, binary)):
            parser.error(f"cannot build the baseline {args.baseline}")
        builds |= dict.fromkeys(selected & BASELINES or ["baseline"], (str(ROOT / binary), ROOT / source))
    elif selected & BASELINES or os.environ.get("BASELINE_BIN"):
        parser.error("a baseline needs --baseline, with the commit of its client and schema")
    variants = [variant for variant in ENGINES if variant in builds]
    if not args.installed:
        install_and_isolate(variants)

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(130))
    print(
        f"{os.cpu_count()} cores; load {os.getloadavg()[0]:.1f}; {'only loopback' if is_isolated() else 'not isolated'}"
    )
    with ExitStack() as stack:
        deployments = [Deployment(stack, variant, *builds[variant]) for variant in variants]
        for each in deployments:
            warm_up(each)
            print(f"{each.variant} is warm; its application is process {each.app.pid}", file=sys.stderr)
        report_costs(deployments, args.rounds, args.seconds)
        if not args.no_kills:
            report_kills(deployments)


if __name__ == "__main__":
    main()
