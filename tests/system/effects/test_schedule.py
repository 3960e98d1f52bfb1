"""When the SQL gives a function to `resume` and to a background resumer."""

import json

import pytest
from database import DUE, SCHEMA, SCHEMA_1
from runs import take

MINUTE = 60_000
WAIT = "SELECT round(extract(epoch FROM due_at - now()) / 60)::int FROM claimlock_resumables"


@pytest.fixture
def db(create):
    return create(SCHEMA)


@pytest.fixture
def begin(start):
    def begin(key, **changes):
        start(claim=key, id=key, **{"delay_ms": MINUTE} | changes).once("charge")

    return begin


def make_due(db, *ids):
    """In the order given, or all."""
    query = "UPDATE claimlock_resumables SET due_at = to_timestamp(coalesce(array_position(%(ids)s::text[], id), 0))"
    db.execute(query + " WHERE id = ANY (%(ids)s)" * bool(ids), {"ids": list(ids)})


def take_any(db, *running, names=("f",)):
    """Returns a ticket, or None."""
    reply = db.value("SELECT claimlock_take_any(%s, %s)", json.dumps(names), json.dumps(running))
    return json.loads(reply).get("ticket")


def report(db, ticket):
    db.value("SELECT claimlock_postpone(%s)", ticket)


def id_of(ticket):
    return ticket and json.loads(ticket)["id"]


def aged(ticket):
    return json.dumps(json.loads(ticket) | {"new_until": "2000-01-01"})


def test_resume(db, start):
    hours = "SELECT round(extract(epoch FROM due_at - now()) / 3600) FROM claimlock_resumables"
    run = start()
    db.execute("UPDATE claimlock_resumables SET due_at = now()")
    with db.another() as other, db.transaction():
        run.once("a")
        assert other.value("SELECT claimlock_take('f')::json->>'action'") == "none", "it is locked"
    assert db.value("SELECT claimlock_take('f')::json->>'action'") == "none", "the step has postponed it"
    assert [take(db) and db.value(hours) for _ in range(7)] == [2, 4, 8, 16, 32, 64, 72]
    db.execute("UPDATE claimlock_resumables SET give_up_at = now()")
    assert take(db) is None
    start().once("a")
    assert db.execute("SELECT done, tries, due_at FROM claimlock_unfinished").fetchall() == [({"a": 1}, 7, None)]
    db.execute("SELECT claimlock_settle(id, NULL) FROM claimlock_unfinished")
    assert db.value("SELECT claimlock_take('g')::json->>'action'") == "none"
    assert take(db).once("a") == "replay"


@pytest.mark.parametrize(
    ("delay", "waits", "next_resume"), [(1, [2, 4, 8, *[10] * 100], 16), (45, [45] * 100, 180)], ids=["1 min", "45 min"]
)
def test_wait_is_capped_after_a_reported_failure(db, begin, delay, waits, next_resume):
    begin("a", delay_ms=delay * MINUTE)
    for wait in waits:
        make_due(db)
        report(db, take_any(db))
        assert db.value(WAIT) == wait
    take(db)
    assert db.value(WAIT) == next_resume


def test_slow_failure_still_waits_for_the_delay(db, begin):
    begin("a")
    make_due(db)
    ticket = take_any(db)
    make_due(db)
    report(db, ticket)
    assert db.value(WAIT) == 1


def test_wait_doubles_while_runs_vanish(db, begin):
    begin("a")
    tickets = []
    for exponent in range(1, 11):
        make_due(db)
        tickets.append(take_any(db))
        assert 2**exponent <= db.value(WAIT) <= 1.25 * 2**exponent + 1
    report(db, tickets[0])
    assert db.value(WAIT) >= 1024, "a late report does not cover the latest run"
    report(db, tickets[-1])
    assert db.value(WAIT) == 10


def test_oldest_first_and_never_twice_in_a_process(db, begin):
    for key, name in zip("abcd", "fgfh", strict=True):
        begin(key, function=name)
    make_due(db, *"dcba")
    running = []
    while ticket := take_any(db, *running, names=["f", "g"]):
        running.append(ticket)
    assert list(map(id_of, running)) == ["c", "b", "a"]
    make_due(db, "a")
    assert take_any(db, *map(aged, running)) is None
    assert id_of(take_any(db)) == "a"


@pytest.mark.parametrize("previous", ["vanished", "reported", "resume"])
def test_function_runs_alone_after_its_run_has_vanished(db, begin, previous):
    for key in "abc":
        begin(key)
    make_due(db, "b")
    if previous == "resume":
        db.value("SELECT claimlock_take('f')")
    elif (ticket := take_any(db)) and previous == "reported":
        report(db, ticket)
    make_due(db, *"abc")
    running = [take_any(db)]
    for expected in "bc":
        if previous == "vanished":
            assert take_any(db, *running) is None
            # A stuck run holds the others up only while it is new.
            running = list(map(aged, running))
        running.append(take_any(db, *running))
        assert id_of(running[-1]) == expected


def test_take_does_not_grow_with_the_backlog(create):
    """Counts pages, which unlike time do not depend on the machine."""
    pages = []
    for functions in (5_000, 50_000):
        db = create(SCHEMA_1, SCHEMA)
        # The session plans its statements while the tables are empty.
        for _ in range(10):
            db.execute("SELECT claimlock_take('checkout')")
        db.execute(DUE, [functions])
        plans = [
            db.value("EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) SELECT claimlock_take('checkout')") for _ in range(9)
        ]
        pages.append(plans[-1][0]["Plan"]["Shared Hit Blocks"] + plans[-1][0]["Plan"]["Shared Read Blocks"])
        assert db.value("SELECT sum(tries) FROM claimlock_resumables") == 9
    assert pages[1] <= 1.5 * pages[0], pages
