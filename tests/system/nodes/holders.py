"""Clients that hold a lock and make claims under it, and a contender that tries to take both from them."""

import base64
import itertools
import json
import os
import re
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

from proxies.clients import CALL_LIMIT, PYTHON, TYPESCRIPT, Driver, environment
from support import ROOT

LEASE, PAGE_SECONDS = 30, 0.5
BODY = base64.b64encode(b"4200 cents").decode()  # That of the stub examples.
CLAIM = {"body": BODY, "onLeaseOver": "TAKE_OVER"}
PREPARED = ROOT / "target/nodes"
LIBRARIES = {
    "python-sync": [*PYTHON, "sync"],
    "python-async": [*PYTHON, "async"],
    "typescript": TYPESCRIPT,
    "go": ["target/go/conformance", "driver"],
    "java": ["clients/java/conformance/run.sh", "Driver"],
    "rust": [str(Path(os.environ["CLAIMLOCK_BIN"]).with_name("claimlock-rust-driver"))],
}
WITHOUT_OPTIONS = [sys.executable, "-c", "import client; client.OPTIONS.clear(); client.main()"]


class Library(Driver):
    def __init__(self, language: str, endpoint: str) -> None:
        super().__init__(LIBRARIES[language], endpoint.removeprefix("http://"), pipeline=False)
        self.pid = self._process.pid

    def call(self, do: str, name: str, **arguments: object) -> dict[str, Any]:
        """Returns the command's result, or its error with the outcome `error`."""
        inbox = self._send(next(self._ids), {"do": do, "as": name, "of": name, **arguments})
        message = inbox.get(timeout=CALL_LIMIT)
        error = message.get("error")  # Only a string if the driver has exited.
        return message.get("ok") or {"outcome": "error", **(error if isinstance(error, dict) else {"message": error})}


class Holder:
    """Holds the lock ``name`` in the background. Each page that it writes is the work of one claim."""

    def __init__(self, name: str, pid: int) -> None:
        self.name, self.pid = name, pid
        self.fencing_token = 0
        self.pages: list[tuple[int, float]] = []
        self.failures: list[str] = []
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def key(self, page: int) -> str:
        return f"{self.name}-order-{page}"

    def longest_pause(self, since: float) -> float:
        times = [since, *(at for _, at in self.pages if at > since), time.monotonic()]
        return max(later - earlier for earlier, later in itertools.pairwise(times)) - PAGE_SECONDS

    def _run(self) -> None:
        raise NotImplementedError


class StubHolder(Holder):
    def __init__(self, name: str, language: str, target: str, *, keep_alive: bool, command: list[str] | None = None):
        command = command or json.loads((PREPARED / language / "command.json").read_text())
        variables = {"CLAIMLOCK_ENDPOINT": target, "REPORT": name, "PAGES": "100000", "LEASE": str(LEASE)}
        variables |= {"PYTHONUNBUFFERED": "1"} | ({"KEEP_ALIVE": "1"} if keep_alive else {})
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        self._process = subprocess.Popen(command, cwd=PREPARED / language, env=environment("") | variables, **output)
        super().__init__(name, self._process.pid)

    def close(self) -> None:
        self._process.kill()
        self._thread.join()

    def _run(self) -> None:
        charges, other_lines = 0, []
        for line in self._process.stdout:
            if match := re.match(r"acquired the lock with fencing token (\d+)", line):
                self.fencing_token = int(match[1])
            elif line.startswith("charging"):
                charges += 1
            elif line.startswith("writing page"):
                # Numbered by the charges, so that a repeated or missing one breaks the sequence.
                self.pages.append((charges, time.monotonic()))
            else:
                other_lines.append(line)
        self.failures.append(f"exit code {self._process.wait()}: {''.join(other_lines[-20:])}")


class LibraryHolder(Holder):
    def __init__(self, name: str, language: str, endpoint: str) -> None:
        self._library, self._stopped = Library(language, endpoint), threading.Event()
        super().__init__(name, self._library.pid)

    def release(self) -> str:
        self._stopped.set()
        self._thread.join()
        return self._library.call("release", "lock")["outcome"]

    def close(self) -> None:
        self._stopped.set()
        self._thread.join()
        self._library.close()

    def _expect(self, outcome: str, do: str, name: str, **arguments: object) -> dict[str, Any] | None:
        result = self._library.call(do, name, **arguments)
        # A library gives up on a call after 10 s. Like an application, call again; the time counts as a pause.
        while result.get("kind") in ("UNAVAILABLE", "DEADLINE_EXCEEDED") and not self._stopped.is_set():
            result = self._library.call(do, name, **arguments)
        if result["outcome"] == outcome:
            return result
        self.failures.append(f"{time.strftime('%X')} {do} {name}: {result}")
        return None

    def _run(self) -> None:
        if not (lock := self._expect("acquired", "tryLock", "lock", resource=self.name, leaseMs=LEASE * 1000)):
            return
        self.fencing_token = int(lock["fencingToken"])
        for page in itertools.count(1):
            key = self.key(page)
            if self._expect("claimed", "begin", key, key=key, leaseMs=LEASE * 1000, **CLAIM):
                self.pages.append((page, time.monotonic()))
                self._expect("completed", "complete", key)
            if self._stopped.wait(PAGE_SECONDS):
                return


class Contender:
    """Keeps requesting each holder's lock, and the key of the last page that it wrote."""

    def __init__(self, endpoint: str, holders: list[Holder]) -> None:
        self.fencing_tokens: dict[str, int] = {}
        self.keys_granted: list[str] = []
        self._library, self._stopped = Library("rust", endpoint), threading.Event()
        self._thread = threading.Thread(target=self._run, args=[holders], daemon=True)
        self._thread.start()

    def claim(self, key: str) -> str:
        outcome = self._library.call("begin", key, key=key, **CLAIM)["outcome"]
        if outcome == "claimed":
            self.keys_granted.append(key)
        return outcome

    def close(self) -> None:
        self._stopped.set()
        self._thread.join()
        self._library.close()

    def _run(self, holders: list[Holder]) -> None:
        for holder in itertools.cycle(holders):
            if self._stopped.wait(1 / len(holders)):
                return
            lock = self._library.call("tryLock", holder.name, resource=holder.name)
            if lock["outcome"] == "acquired":
                self.fencing_tokens[holder.name] = int(lock["fencingToken"])
            self.claim(holder.key(holder.pages[-1][0]))
