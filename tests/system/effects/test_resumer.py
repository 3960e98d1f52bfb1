"""The background resumer of each client. test_schedule.py has the rules that are in the SQL."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from database import ORDERS, SCHEMA, Connection, LossyProxy
from shop import HTTP, SERVICES
from support import until

from claimlock._native import step_reference

pytestmark = pytest.mark.parametrize("language", SERVICES)

INPUT = json.dumps({"steps": "once:stock,send:recorded,mail:receipt"})
SCHEDULE = "SELECT ARRAY[tries, round(extract(epoch FROM due_at - now()) / 60)::int] FROM claimlock_unfinished"
# Time for several polls, in which the resumer must do nothing.
POLLS = 0.4
# Seconds for which a full resumer starts nothing before it warns.
FULL_AFTER = 15


@pytest.fixture(scope="module")
def database_url(postgres):
    return postgres.create_database(SCHEMA, ORDERS)


@pytest.fixture
def leave_due(shop, step):
    """Leaves functions that have committed their first step. They are due in the order of the returned keys."""

    def leave_due(count):
        keys = [uuid4().hex for _ in range(count)]
        for key in keys:
            name, stock = (step_reference(bytes.fromhex(key), each) for each in ("resumable:checkout", "stock"))
            function = step(claim=key, key=key, id=name, function="checkout", delay_ms=60_000, give_up_ms=10**9)
            db.call("open", function, INPUT)
            db.once(function | {"id": stock, "name": "stock", "resumable": name, "done": []}, '{"order": 1}')
        return keys

    with Connection.connect(shop.database_url, autocommit=True) as db:
        db.execute("TRUNCATE claimlock_resumables")
        yield leave_due


@pytest.fixture
def log(tmp_path):
    """The resumers' standard error."""
    yield (path := tmp_path / "log")
    print(path.read_text())


@pytest.fixture
def start(shop, language, log):
    resumers = []

    def start(stop_timeout_ms=60_000, **variables):
        variables |= {"RESUME_DELAY_MS": "50", "STOP_TIMEOUT_MS": str(stop_timeout_ms)}
        resumers.append(shop.start_resumer(language, log=file, **variables))
        return resumers[-1]

    with log.open("a") as file:
        yield start
    for resumer in resumers:
        resumer.kill()


def make_due(shop, keys):
    query = "UPDATE claimlock_resumables SET due_at = to_timestamp(array_position(%(keys)s, step->>'key'))"
    shop.db.execute(query + " WHERE step->>'key' = ANY (%(keys)s)", {"keys": keys})


def hold_all(shop, keys):
    holds = [shop.provider.hold(key, "recorded") for key in keys]
    make_due(shop, keys)
    return holds


def reached(holds):
    return sum(hold.reached.is_set() for hold in holds)


def assert_finished(shop, keys):
    until(lambda: not shop.unfinished(*keys))
    assert [len(shop.provider.mails[key]) for key in keys] == [1] * len(keys)


def test_backlog_with_a_stuck_function(shop, leave_due, start):
    stuck, *others = keys = leave_due(20)
    holds = hold_all(shop, keys)
    start()
    until(lambda: reached(holds) >= 8)
    time.sleep(POLLS)
    assert reached(holds) == 8
    make_due(shop, [stuck])
    for hold in holds[1:]:
        hold.release()
    assert_finished(shop, others)
    assert shop.provider.visits[stuck].count("recorded") == 1, "it is due, but already running in this process"
    holds[0].release()
    assert_finished(shop, keys)


def test_control_resume_waits_for_a_stuck_function(shop, leave_due, language):
    [hold] = hold_all(shop, (keys := leave_due(2))[:1])
    shop.make_due(keys[1])
    resumer = shop.start_resumer(language)
    with ThreadPoolExecutor() as threads:
        threads.submit(resumer.resume)
        until(hold.reached.is_set)
        time.sleep(POLLS)
        resumer.kill()
    hold.release(500)
    assert shop.unfinished(*keys) == set(keys)


def test_full_resumer_logs_why(shop, leave_due, start, log):
    """The control is a resumer that has been full for as long, but has started a function since."""
    holds = hold_all(shop, keys := leave_due(9))
    start()
    until(lambda: reached(holds) == 8)
    time.sleep(FULL_AFTER / 2)
    holds[0].release()
    until(holds[8].reached.is_set)
    time.sleep(FULL_AFTER / 2 + 1)
    assert "the resumer is full" not in log.read_text()

    until(lambda: "the resumer is full" in log.read_text())
    time.sleep(POLLS)
    [warning] = [line for line in log.read_text().splitlines() if "the resumer is full" in line]
    listed = re.findall(r"checkout ([0-9a-f]{32}) for \d\d s", warning)
    assert sorted(listed) == sorted(shop.column("SELECT id FROM claimlock_resumables"))
    assert "all 8 places" in warning
    for hold in holds:
        hold.release()
    assert_finished(shop, keys)


@pytest.mark.parametrize("victim", ["poll", "runs"])
def test_connections_stop_answering(shop, leave_due, start, log, victim):
    """Every connection of the pool is dead. A full resumer does not poll, so its runs get them."""
    holds = hold_all(shop, keys := leave_due(8))
    with LossyProxy(shop.database_url) as proxy:
        resumer = start(DATABASE_URL=proxy.url, POOL_SIZE="2")
        until(lambda: reached(holds) == 8)
        if victim == "runs":
            time.sleep(1.1)  # HikariCP and pgx check a connection that has been idle.
            proxy.drop_packets()
        for number, hold in enumerate(holds):
            hold.release(503 if victim == "runs" and number % 2 else None)
        if victim == "poll":
            assert_finished(shop, keys)
            assert "the resumer cannot start" not in log.read_text(), "the control"
            proxy.drop_packets()
            until(lambda: "the resumer cannot start" in log.read_text())
            assert "has not answered for 10 s" in log.read_text()
            keys = leave_due(1)
        until(lambda: shop.make_due(*keys) or not shop.unfinished(*keys), within=120)
        assert_finished(shop, keys)
        assert HTTP.post(resumer.url + "/stop", timeout=15).is_success, "no run is left hanging"


def test_run_waits_longer_than_a_poll(shop, leave_due, start, log, language):
    """A full resumer does not poll, so only its runs wait for the table."""
    if language == "go":
        pytest.skip("Go limits every statement to 10 s")
    keys = leave_due(8)
    holds = [shop.provider.hold(key, "mailed") for key in keys]
    make_due(shop, keys)
    start()
    until(lambda: reached(holds) == 8)
    with shop.db.transaction():
        shop.db.execute("LOCK claimlock_effects")
        for hold in holds:
            hold.release()
        time.sleep(12)
    assert_finished(shop, keys)
    assert "has not answered" not in log.read_text()


def test_outages_and_stop(shop, leave_due, start):
    [key] = leave_due(1)
    resumer = start()
    # After 18 hours of `resume`, the next wait would be 34 hours.
    shop.db.execute("UPDATE claimlock_resumables SET tries = 10")
    shop.provider.fail(key, "recorded", 503)
    make_due(shop, [key])
    until(lambda: "recorded" in shop.provider.visits[key] and shop.column(SCHEDULE) == [[10, 10]])

    shop.db.execute("ALTER TABLE claimlock_resumables RENAME TO hidden")
    others = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() AND query ~ 'take_any'"
    shop.db.execute(f"SELECT pg_terminate_backend(pid) FROM {others}")
    time.sleep(POLLS)
    shop.db.execute("ALTER TABLE hidden RENAME TO claimlock_resumables")
    [hold] = hold_all(shop, [key])
    until(hold.reached.is_set)

    with ThreadPoolExecutor() as threads:
        stopped = threads.submit(HTTP.post, resumer.url + "/stop")
        time.sleep(POLLS)
        assert not stopped.done()
        hold.release()
        assert (stopped.result().status_code, shop.unfinished(key)) == (200, set())
    make_due(shop, leave_due(1))
    time.sleep(POLLS)
    assert shop.column("SELECT tries FROM claimlock_unfinished") == [0]


def test_function_that_kills_its_process(shop, leave_due, start):
    """The first crash is the control: it takes the other functions down."""
    poison, *others = keys = leave_due(5)
    holds = hold_all(shop, keys)
    resumer = start(stop_timeout_ms=100)
    until(lambda: reached(holds) == 5)
    assert HTTP.post(resumer.url + "/stop", timeout=15).is_success, "the stop has a limit"
    resumer.kill()
    for hold in holds:
        hold.release(500)

    hold = shop.provider.hold(poison, "recorded")
    make_due(shop, keys)
    resumer = start()
    until(hold.reached.is_set)
    time.sleep(POLLS)
    resumer.kill()
    hold.release(500)
    assert [shop.provider.visits[key].count("recorded") for key in keys] == [2, 1, 1, 1, 1]

    start()
    assert_finished(shop, others)
    assert shop.column(SCHEDULE) in ([[2, 4]], [[2, 5]])
