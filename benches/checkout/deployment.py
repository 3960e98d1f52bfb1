"""The processes of one variant. Variants share none, so that background work is counted for the one that causes it."""

import ctypes
import json
import os
import select
import socket
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import PIPE

import psycopg
from provider import Provider

ROOT = Path(__file__).resolve().parents[2]
TOOLS = Path(os.environ.get("TOOLS_DIR") or Path.home() / ".local/share/claimlock-tools")
# Each variant's engine, whose code is in with_ENGINE.py.
ENGINES = {
    "by-hand": "sql",
    "baseline": "claimlock",
    "baseline-function": "claimlock",
    "steps": "claimlock",
    "resumable": "claimlock",
    "resend": "claimlock",
    "dbos": "dbos",
    "restate": "restate",
    "temporal": "temporal",
    "temporal-local": "temporal",
}
NEED_ISOLATION = ("restate", "temporal")
TABLES = """
CREATE EXTENSION pg_walinspect;
CREATE TABLE orders (id serial PRIMARY KEY, key text UNIQUE NOT NULL, charge text NOT NULL);
CREATE TABLE requests (key text PRIMARY KEY, cents int NOT NULL, result int);
"""


def is_isolated() -> bool:
    return [name for _, name in socket.if_nameindex()] == ["lo"]


def cpu_seconds(pid: int) -> float:
    """/proc rounds down to 10 ms, which would hide the work of PostgreSQL's many processes."""
    clock = ctypes.c_int()
    if ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise ProcessLookupError(pid)
    return time.clock_gettime(clock.value)


def rival_server(variant: str) -> list[str]:
    """Returns the port and the command. Fixed ports are free in the namespace."""
    if not is_isolated():
        raise SystemExit(f"refusing to start {variant}: this network namespace has interfaces other than loopback")
    if variant == "restate":
        [binary] = TOOLS.glob("restate/node_modules/@restatedev/restate-server-*/bin/restate-server")
        settings = "RESTATE_BIND_IP=127.0.0.1 RESTATE_DISABLE_TELEMETRY=true RESTATE_LOG_FILTER=warn"
        return ["8080", "env", *settings.split(), str(binary)]
    port = "7233" if variant == "temporal" else "7234"
    flags = f"server start-dev --headless --ip 127.0.0.1 --port {port} --log-level error --db-filename temporal.db"
    flags += " --sqlite-pragma journal_mode=WAL --sqlite-pragma synchronous=FULL"
    flags += " --dynamic-config-value system.enableEagerWorkflowStart=true"
    flags += " --dynamic-config-value system.enableActivityEagerExecution=true"
    return [port, str(TOOLS / "temporal/server/bin/temporal"), *flags.split()]


class Deployment:
    def __init__(self, stack: ExitStack, variant: str, binary: str, source: Path) -> None:
        self.variant, self._stack, engine = variant, stack, ENGINES[variant]
        self.provider = stack.enter_context(Provider())
        stack.callback(self.provider.shutdown)
        # The script applies its own version's schema. A checkpoint would add full-page writes to a single round.
        [postgres] = source.glob("tests/**/effects/postgres.sh")  # Its directory depends on the release.
        _, [database] = self._serve(1, postgres, "--fsync=on", "--checkpoint_timeout=1d")
        self.db = stack.enter_context(psycopg.connect(database, autocommit=True))
        self.db.execute(TABLES)
        [(pid_file,)] = self.db.execute("SELECT pg_read_file('postmaster.pid')")
        self.pids = {"PostgreSQL": int(pid_file.split()[0])}
        server, call, library = "", [], TOOLS / engine / "sdk"
        if engine == "claimlock":
            call = ["start_claimlock", binary]
            library = Path(os.environ["PYTHONPATH"]) if source == ROOT else source / "clients/python/src"
        elif engine in NEED_ISOLATION:
            call = ["start_listener", *rival_server(variant)]
        if call:
            self.pids["server"], [_, server] = self._serve(2, ROOT / "benches/servers.sh", *call)
        self._settings = {"VARIANT": variant, "DATABASE": database, "SERVER": server, "PYTHONPATH": str(library)}
        self._settings["PROVIDER"] = f"127.0.0.1:{self.provider.server_port}"
        self.start_app()

    def _serve(self, lines: int, script: Path, *arguments: str) -> tuple[int, list[str]]:
        """Runs a script that prints some lines, and stops its server when its input closes."""
        process = subprocess.Popen([script, *arguments], stdin=PIPE, stdout=PIPE, text=True)
        self._stack.enter_context(process)
        assert process.stdout
        output = [process.stdout.readline().strip() for _ in range(lines)]
        if not all(output):
            raise SystemExit(f"{self.variant}: {script} failed")
        return process.pid, output

    def start_app(self) -> None:
        command = [sys.executable, str(ROOT / "benches/checkout/app.py"), f"with_{ENGINES[self.variant]}"]
        self.app = subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True, env=os.environ | self._settings)
        self._stack.enter_context(self.app)
        self._stack.callback(self.app.kill)
        self.pids["application"] = self.app.pid

    def call(self, *command: object, seconds: float = 0) -> list[float]:
        """Runs a command of app.py that is expected to take `seconds`."""
        assert self.app.stdout
        print(json.dumps(command), file=self.app.stdin, flush=True)
        if select.select([self.app.stdout], [], [], seconds + 90)[0] and (reply := self.app.stdout.readline()):
            return list(json.loads(reply))
        raise SystemExit(f"{self.variant}: the application failed or timed out in {command[0]}")

    def load(self, callers: int, seconds: float) -> list[float]:
        return self.call("load", callers, seconds, seconds=seconds)

    def orders(self) -> set[str]:
        return {key for (key,) in self.db.execute("SELECT key FROM orders")}

    def cpu(self) -> dict[str, float]:
        """The milliseconds that each process and its descendants have used, including those that have exited."""
        processes: dict[int, tuple[str, int, float]] = {}
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                name, _, rest = (path / "stat").read_text().rpartition(")")
                fields = rest.split()
                exited_children = (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
                processes[int(path.name)] = name, int(fields[1]), cpu_seconds(int(path.name)) + exited_children
        roles, used = {pid: role for role, pid in self.pids.items()}, defaultdict[str, float](float)
        for pid, (name, _, seconds) in processes.items():
            while pid in processes and pid not in roles:
                pid = processes[pid][1]
            if pid in roles:
                is_store = name.endswith(("redis-server", "valkey-server"))
                used["Redis" if is_store else roles[pid]] += seconds * 1000
        return used
