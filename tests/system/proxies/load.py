"""Jobs, lock holders and waiters from every client, with a record of what they did."""

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial

from clients import CLIENTS, Cli, Driver
from support import eventually

SHORT_LEASE, LONG_LEASE = 8, 600
QUEUE = "queue"


class Load(ExitStack):
    """Runs in the background until ``finish``."""

    def __init__(self, address: str) -> None:
        super().__init__()
        self.job_duration = 1.0
        self.failures: list[str] = []
        self.locks_acquired: list[str] = []
        self.waiters_started: list[str] = []
        self.waiters_served: list[str] = []
        self.job_runs: Counter[str] = Counter()
        self.jobs_done: Counter[str] = Counter()
        self._threads: list[threading.Thread] = []
        self._finished = threading.Event()
        # A client renews all its leases on one stream, so only a second client can leave a stream idle.
        self._busy = {name: self.enter_context(closing(start(address))) for name, start in CLIENTS.items()}
        self._idle = {name: self.enter_context(closing(start(address))) for name, start in CLIENTS.items()}
        self.callback(self._finished.set)

    def hold_locks(self) -> None:
        for clients, lease in (self._busy, SHORT_LEASE), (self._idle, LONG_LEASE):
            for (name, client), end_on_close in itertools.product(clients.items(), (False, True)):
                lock = f"{name}/lease-{lease}s{'/end-on-close' * end_on_close}"
                hold = partial(self._hold, lock)
                self._spawn(lock, partial(client.lock, lock, hold, lease=lease, end_on_close=end_on_close))
                eventually(f"{lock} is held", lambda lock=lock: lock in self.locks_acquired or self.failures)

    def run_jobs(self) -> None:
        for name, client in self._busy.items():
            self._spawn(f"{name}/jobs", partial(self._run_short_jobs, name, client))
            self._spawn(f"{name}/long-job", partial(self._submit_twice, client, f"{name}/long-job", None))

    def add_waiter(self, name: str) -> None:
        waiter = f"{name}/waiter-{len(self.waiters_started)}"
        self.waiters_started.append(waiter)
        self._spawn(waiter, partial(self._idle[name].lock, QUEUE, lambda: self.waiters_served.append(waiter), wait=300))

    def finish(self) -> None:
        self._finished.set()
        eventually("every call has returned", lambda: not any(thread.is_alive() for thread in self._threads))

    def _hold(self, lock: str) -> None:
        self.locks_acquired.append(lock)
        self._finished.wait()

    def _run_short_jobs(self, name: str, client: Cli | Driver) -> None:
        for number in itertools.takewhile(lambda _: not self._finished.is_set(), itertools.count()):
            self._submit_twice(client, f"{name}/job-{number}", self.job_duration)
            self.jobs_done[name] += 1

    def _submit_twice(self, client: Cli | Driver, key: str, duration: float | None) -> None:
        def work() -> None:
            self.job_runs[key] += 1
            self._finished.wait(duration)

        self.job_runs[key] = 0
        client.once(key, work)
        client.once(key, work)

    def _spawn(self, name: str, task: Callable[[], None]) -> None:
        def run() -> None:
            try:
                task()
            except Exception as error:
                self.failures.append(f"{time.strftime('%X')} {name}: {error!r}")

        self._threads.append(threading.Thread(target=run, daemon=True))
        self._threads[-1].start()
