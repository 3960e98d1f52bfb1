"""A live worker leaves no call for an operator, whatever happens to its database, its pool or its request."""

import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager

import psycopg
import pytest
from database import ORDERS, SCHEMA, STATEMENTS, LossyProxy, instrumented
from shop import SERVICES
from support import until

STARVATION_TIMEOUT = 0.5
POOL_SIZE = 3


@pytest.fixture(scope="module")
def database_url(postgres):
    return postgres.create_database(SCHEMA, ORDERS, *map(instrumented, STATEMENTS))


@pytest.fixture(scope="module", params=SERVICES)
def language(request):
    return request.param


@pytest.fixture(scope="module")
def proxy(database_url):
    with LossyProxy(database_url) as proxy:
        yield proxy


@contextmanager
def warm_worker(shop, language, **variables):
    worker = shop.start_worker(language, **variables)
    assert worker.retry("warm-up").status_code == 201
    yield worker
    worker.kill()


@pytest.fixture(scope="module")
def worker(shop, language, proxy):
    with warm_worker(shop, language, DATABASE_URL=proxy.url) as worker:
        yield worker


@pytest.fixture(scope="module")
def small_worker(shop, language):
    variables = {"POOL_SIZE": str(POOL_SIZE), "STARVATION_TIMEOUT_MS": str(int(STARVATION_TIMEOUT * 1000))}
    with warm_worker(shop, language, **variables) as worker:
        yield worker


class Stage:
    """Sends requests, and stops each at a statement or at a point of the provider."""

    def __init__(self, shop, database_url, threads):
        self._shop, self._threads = shop, threads
        self._db = psycopg.connect(database_url, autocommit=True)
        self._holds, self._locks = [], []

    def post(self, worker, key, *arguments, **options):
        return self._threads.submit(worker.post, key, *arguments, **options)

    def stop(self, key, point, status=None):
        if point in STATEMENTS:
            self._locks.append(f"{point} {key}")
            self._db.execute("SELECT pg_advisory_lock(hashtext(%s))", self._locks[-1:])
        else:
            self._holds.append((self._shop.provider.hold(key, point), status))

    def wait(self):
        waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
        until(lambda: [hold.reached.is_set() for hold, _ in self._holds], all)
        until(lambda: self._db.execute(waiting).fetchone()[0], lambda count: count >= len(self._locks))

    def release(self):
        """Returns when the transactions of the stopped statements have ended."""
        for hold, status in self._holds:
            hold.release(status)
        if self._locks:
            self._db.execute("SELECT pg_advisory_unlock_all()")
            for lock in self._locks:
                self._db.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [lock])
        self._holds, self._locks = [], []

    def restart(self, postgres):
        postgres.command("crash")
        self._locks = []
        self.release()
        time.sleep(0.5)
        postgres.command("start")
        self._shop.connect()

    def close(self):
        self._locks = []
        self.release()
        self._db.close()


@pytest.fixture
def stages(shop, database_url):
    created = []
    with ThreadPoolExecutor(32) as threads:

        def create(url=database_url):
            created.append(Stage(shop, url, threads))
            return created[-1]

        yield create
        for stage in created:
            stage.close()


def decline_at(shop, key, point):
    """These statements follow a try without effect."""
    if point in ("unsent", "withdraw"):
        shop.provider.fail(key, "sending", 412)


def assert_finished(shop, worker, keys):
    """The worker settles its calls before any retry, which could also reach another worker."""
    until(lambda: [key for key in keys if shop.is_pending(key)], lambda pending: not pending)
    for key in keys:
        reply = until(lambda key=key: worker.post(key), lambda reply: reply.status_code == 201)
        assert (shop.counts(key), reply.json()) == ((1, 1), shop.effects(key)), key


@pytest.mark.parametrize("lost", ["reply", "commit", "request"])
def test_lost_reply(shop, worker, proxy, stages, key, lost):
    keys, stage, late_writes = {point: f"{point}-{key}" for point in STATEMENTS}, stages(), stages()
    for point, key in keys.items():
        decline_at(shop, key, point)
        proxy.faults[f"{point} {key}"] = lost
        if lost == "request":
            (late_writes if point in ("withdraw", "record") else stage).stop(key, point)
    # The first mark must fail, and not commit, for there to be a withdrawal.
    unsent = stages()
    unsent.stop(keys["withdraw"], "unsent")
    proxy.faults[f"unsent {keys['withdraw']}"] = "request"

    replies = [stage.post(worker, key) for key in keys.values()]
    until(lambda: list(proxy.faults), lambda armed: not armed)
    # A client retries one late write at a time, so a stopped one could block the withdrawal below.
    late_writes.release()
    if lost == "request":
        # The delayed intent arrives after its withdrawal.
        until(lambda: shop.column("SELECT unsent FROM claimlock_effects WHERE key = %s", keys["intend"]), any)
    stage.release()
    until(lambda: [reply.done() for reply in replies], all)
    assert_finished(shop, worker, keys.values())


def test_restart(shop, postgres, worker, stages, key):
    points = [*STATEMENTS.keys() - {"withdraw"}, "claimed", "sending", "charged", "written", "finished"]
    keys, stage = {point: f"{point}-{key}" for point in points}, stages()
    for point, key in keys.items():
        decline_at(shop, key, point)
        stage.stop(key, point)
    replies = [stage.post(worker, key) for key in keys.values()]
    stage.wait()
    stage.restart(postgres)
    until(lambda: [reply.done() for reply in replies], all)
    assert_finished(shop, worker, keys.values())


def test_control(shop, postgres, language, key):
    """Without withdrawals, a lost reply leaves a call that was never sent."""
    url = postgres.create_database(SCHEMA, ORDERS, instrumented("intend"), "DROP FUNCTION claimlock_withdraw")
    with LossyProxy(url) as proxy, warm_worker(shop, language, DATABASE_URL=proxy.url) as worker:
        proxy.faults[f"intend {key}"] = "commit"
        until(lambda: worker.post(key), lambda _: shop.provider.visits[key].count("find") == 10)
    with psycopg.connect(url) as db:
        assert db.execute("SELECT key FROM claimlock_pending").fetchall() == [(key,)]
    assert shop.provider.charges[key] == []


def test_cancellation(shop, worker, stages, key):
    keys = {point: f"{point}-{key}" for point in ["intend", "confirm", "unsent", "record", "begin", "finish"]}
    stage, cancel = stages(), stages()
    for point, key in keys.items():
        decline_at(shop, key, point)
        stage.stop(key, point)
        cancel.stop(key, "cancel")
    replies = [stage.post(worker, key, cancel=1) for key in keys.values()]
    stage.wait()
    cancel.wait()
    cancel.release()
    # A blocked JDBC statement does not react to an interrupt, so there may be no response to wait for.
    wait(replies, timeout=2)
    stage.release()
    until(lambda: [reply.done() for reply in replies], all)
    assert_finished(shop, worker, keys.values())


def test_cancelled_call_is_not_withdrawn(shop, worker, stages, key):
    stage, cancel = stages(), stages()
    stage.stop(key, "sending")
    cancel.stop(key, "cancel")
    reply = stage.post(worker, key, cancel=1)
    stage.wait()
    cancel.wait()
    cancel.release()
    wait([reply], timeout=1)
    for _ in range(5):
        time.sleep(0.1)
        assert worker.post(key).status_code == 409
    assert (shop.is_pending(key), shop.provider.visits[key].count("sending")) == (True, 1)
    stage.release()
    until(lambda: shop.provider.charges[key])
    assert worker.retry(key).json() == shop.effects(key)
    assert shop.counts(key) == (1, 1)


def test_handlers_hold_the_whole_pool(shop, small_worker, stages, key):
    keys, stage = [f"{index}-{key}" for index in range(POOL_SIZE)], stages()
    for key in keys:
        stage.stop(key, "held")
    replies = {key: stage.post(small_worker, key, "hold:,send:held,call:charge") for key in keys}
    stage.wait()
    stage.release()
    starved = [key for key, reply in replies.items() if reply.result().status_code == 500]
    assert starved
    assert shop.column("SELECT key FROM claimlock_effects WHERE key = ANY (%s)", starved) == []
    for key in starved:
        assert_finished(shop, small_worker, [key])
    assert [shop.counts(key)[0] for key in keys] == [1] * POOL_SIZE


@pytest.mark.parametrize(
    ("point", "cancel_after"),
    [("claimed", 0.5), ("intend", None), ("sending", None), ("sending", 3), ("charged", None), ("charged", 3)],
)
def test_pool_is_exhausted(shop, small_worker, stages, key, point, cancel_after):
    """Other requests take every connection after this point. `cancel_after` is in starvation timeouts."""
    stage, cancel, holders = stages(), stages(), stages()
    stage.stop(key, point, status=412 if point == "sending" else None)
    if cancel_after:
        cancel.stop(key, "cancel")
    reply = stage.post(small_worker, key, **({"cancel": 1} if cancel_after else {}))
    stage.wait()
    cancel.wait()
    names = [f"holder-{index}-{key}" for index in range(POOL_SIZE)]
    for name in names:
        holders.stop(name, "held")
        holders.post(small_worker, name, "hold:,send:held")
    # The last holder waits for the connection of the intent.
    available = POOL_SIZE - (point == "intend")
    until(lambda: sum("held" in shop.provider.visits[name] for name in names), lambda count: count == available)
    stage.release()
    time.sleep(STARVATION_TIMEOUT * (cancel_after or 0))
    cancel.release()
    wait([reply], timeout=STARVATION_TIMEOUT * 3)
    holders.release()
    status = reply.result().status_code
    if point == "charged" and not cancel_after:
        assert status == 201
    assert_finished(shop, small_worker, [key])
