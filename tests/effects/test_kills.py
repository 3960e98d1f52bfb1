"""Random faults in all languages at once. KILLS sets the length of the run."""

import os
import random
import signal
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from shop import CHECKOUT, LEASE, SERVICES, UNPROTECTED


class RandomFaults:
    """Customers retry orders on random workers, which are killed or paused while they have requests."""

    def __init__(self, shop, steps, kills):
        self.shop, self.steps, self.target = shop, steps, kills
        self.workers, self.requests = {}, {}
        self.kills, self.others = Counter(), Counter()
        self.results = defaultdict(list)
        self.done = threading.Event()

    def run(self):
        with ThreadPoolExecutor(32) as threads:
            jobs = [threads.submit(self.disturb, language) for language in SERVICES]
            jobs += [threads.submit(job) for job in [self.restart_redis] + [self.buy] * 12]
            for job in jobs:
                job.add_done_callback(lambda _: self.done.set())
            for job in jobs:
                job.result()

    def disturb(self, language):
        while self.kills.total() < self.target and not self.done.is_set():
            worker = self.shop.start_worker(language)
            worker.post(uuid4().hex)
            self.workers[language] = worker
            time.sleep(random.uniform(0.2, 1.5))
            if random.random() < 0.1:
                del self.workers[language]
                worker.process.send_signal(signal.SIGSTOP)
                time.sleep(LEASE * 1.5)
                worker.process.send_signal(signal.SIGCONT)
                self.others["pauses"] += 1
                self.workers[language] = worker
                time.sleep(0.5)
            while worker not in list(self.requests.values()):
                if self.done.wait(0.005):
                    break
            else:
                self.kills[language] += 1
            del self.workers[language]
            worker.kill()

    def restart_redis(self):
        while not self.done.wait(random.uniform(5, 20)):
            self.shop.lose_redis()
            self.others["empty Redis restarts"] += 1

    def buy(self):
        while not self.done.wait(random.uniform(0, 0.3)):
            if not (workers := list(self.workers.values())):
                continue
            # Duplicates also arrive during and after the first attempt.
            recent = list(self.results)[-100:]
            keys = [key for key in recent if not self.results[key]] + recent[::20]
            key = random.choice(keys) if keys and random.random() < 0.6 else uuid4().hex
            results = self.results[key]
            worker = self.requests[threading.get_ident()] = random.choice(workers)
            reply = worker.post(key, self.steps)
            del self.requests[threading.get_ident()]
            if reply and reply.is_success:
                results.append(reply.json())

    def settle(self):
        """Retries every order. With all workers dead, an operator can rule out the calls that the provider lacks."""
        shop, worker = self.shop, self.shop.start_worker("go")
        time.sleep(LEASE)
        for key, results in self.results.items():
            if shop.is_pending(key) and not shop.provider.charges[key]:
                shop.column("SELECT claimlock_resolve(id, tries, NULL) FROM claimlock_pending WHERE key = %s", key)
                self.others["unsent calls resolved"] += 1
            results.append(worker.retry(key, self.steps).json())


@pytest.mark.parametrize("steps", [CHECKOUT, UNPROTECTED], ids=["protected", "control"])
def test_random_kills(shop, steps, capsys):
    kills = int(os.environ.get("KILLS", 1000))
    faults = RandomFaults(shop, steps, kills if steps == CHECKOUT else 100)
    faults.run()
    faults.settle()
    results = faults.results
    duplicated = [key for key in results if max(shop.counts(key)) > 1]
    lost = [key for key in results if min(shop.counts(key)) < 1]
    with capsys.disabled():
        print(f"\n{len(results)} orders, {len(duplicated)} duplicated, {len(lost)} lost")
        print(f"kills: {dict(faults.kills)}; {dict(faults.others)}")
    assert set(faults.kills) == set(SERVICES)
    if steps == CHECKOUT:
        differing = [key for key in results if any(result != shop.effects(key) for result in results[key])]
        assert (duplicated, lost, differing) == ([], [], [])
    else:
        assert duplicated
