"""One blocking interface to the CLI and to the client libraries. A call raises if it fails or loses its lease."""

import base64
import itertools
import json
import os
import queue
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from subprocess import PIPE
from typing import Any

from support import ROOT

from claimlock.testing import find_binary

Work = Callable[[], object]

CALL_LIMIT = 360
# Large enough for a Pipeline stream to exceed nginx's default limit of 1 MiB per request.
RESPONSE = {"status": 200, "headers": [], "body": base64.b64encode(bytes(96 * 1024)).decode()}


def environment(address: str) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("CLAIMLOCK_")}
    return inherited | {"CLAIMLOCK_ENDPOINT": f"http://{address}"}


class Cli:
    """Starts a process for each call."""

    def __init__(self, address: str) -> None:
        self._environment = environment(address)
        self._processes: set[subprocess.Popen[str]] = set()

    def once(self, key: str, work: Work) -> None:
        self._run(["once", key, "--no-output"], work)

    def lock(self, name: str, work: Work, *, lease: int = 30, wait: int = 0, end_on_close: bool = False) -> None:
        self._run(["lock", name, f"--lease={lease}s", f"--wait={wait}s", *["--end-on-close"] * end_on_close], work)

    def close(self) -> None:
        for process in self._processes.copy():
            process.kill()

    def _run(self, arguments: list[str], work: Work) -> None:
        # The job reports that it has started, and runs until its standard input is closed.
        command = [find_binary(), *arguments, "--", "sh", "-c", "echo started; cat"]
        with subprocess.Popen(command, env=self._environment, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True) as cli:
            self._processes.add(cli)
            if cli.stdout.readline():
                work()
            _, errors = cli.communicate()
            self._processes.remove(cli)
        assert cli.returncode == 0, f"exit code {cli.returncode}: {errors}"


class Driver:
    """A client library in one process, driven as specified in clients/conformance/README.md."""

    def __init__(self, command: list[str], address: str, *, pipeline: bool) -> None:
        variables = environment(address) | ({"CLAIMLOCK_PIPELINE": "1"} if pipeline else {})
        self._process = subprocess.Popen(command, cwd=ROOT, env=variables, stdin=PIPE, stdout=PIPE, text=True)
        self._ids = itertools.count(1)
        self._inboxes: dict[int, queue.SimpleQueue[dict[str, Any]]] = defaultdict(queue.SimpleQueue)
        self._mutex = threading.Lock()
        threading.Thread(target=self._read, daemon=True).start()

    def once(self, key: str, work: Work) -> None:
        self._run({"do": "idempotent", "key": key, "onLeaseOver": "TAKE_OVER"}, work)

    def lock(self, name: str, work: Work, *, lease: int = 30, wait: int = 0, end_on_close: bool = False) -> None:
        options = {"leaseMs": lease * 1000, "waitMs": wait * 1000, "endOnClose": end_on_close}
        self._run({"do": "withLock", "resource": name, **options}, work)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def _run(self, command: dict[str, Any], work: Work) -> None:
        call = next(self._ids)
        inbox = self._send(call, command | {"as": str(call)})
        message = inbox.get(timeout=CALL_LIMIT)
        if message.get("event") == "working":
            work()
            self._send(next(self._ids), {"do": "finish", "of": str(call), "response": RESPONSE})
            message = inbox.get(timeout=CALL_LIMIT)
        assert message.get("ok", {}).get("outcome") == "done", message

    def _send(self, call: int, command: dict[str, Any]) -> queue.SimpleQueue[dict[str, Any]]:
        with self._mutex:
            inbox = self._inboxes[call]
            print(json.dumps(command | {"id": call}), file=self._process.stdin, flush=True)
        return inbox

    def _read(self) -> None:
        # A killed driver can leave a partial line.
        for message in (json.loads(line) for line in self._process.stdout if line.endswith("\n")):
            self._inboxes[message.get("id") or int(message["of"])].put(message)
        with self._mutex:
            for inbox in self._inboxes.values():
                inbox.put({"error": "the driver exited"})


TYPESCRIPT = ["node", "clients/typescript/dist/conformance/driver.js"]
PYTHON = [sys.executable, "clients/python/conformance/driver.py", "--mode"]
CLIENTS: dict[str, Callable[[str], Cli | Driver]] = {
    "cli": Cli,
    "typescript": partial(Driver, TYPESCRIPT, pipeline=False),
    "typescript-pipelined": partial(Driver, TYPESCRIPT, pipeline=True),
    "python-sync": partial(Driver, [*PYTHON, "sync"], pipeline=False),
    "python-async-pipelined": partial(Driver, [*PYTHON, "async"], pipeline=True),
}
