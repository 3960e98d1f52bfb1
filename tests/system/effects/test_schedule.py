"""When the SQL gives a function to `resume` and to a background resumer."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from datetime import datetime, timedelta
from uuid import uuid4

import pytest
from database import DUE, SCHEMA, SCHEMA_1, SCHEMA_3, SCHEMA_4, fails
from runs import take
from support import until

MINUTE = 60_000
WAIT = "SELECT round(extract(epoch FROM due_at - now()) / 60)::int FROM claimlock_resumables"
# Turns the rows of DUE into takeovers that have not reported, under two names. They became due at the same moment.
TAKEN_OVER = """
UPDATE claimlock_resumables SET name = CASE WHEN id < '8' THEN 'f' ELSE 'g' END, tries = 2, due_at = now(),
  step = step || jsonb_build_object('is_unreported', true, 'taken_over_at', now() - interval '1 hour')
"""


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


def aged(ticket, minutes=1):
    new_until = datetime.now().astimezone() - timedelta(minutes=minutes)
    return json.dumps(json.loads(ticket) | {"new_until": new_until.isoformat()})


def fill(db, running, places, minutes=1):
    """Polls as a resumer whose runs never end."""
    while len(running) < places and (ticket := take_any(db, *running)):
        running.append(aged(ticket, minutes))


@contextmanager
def lock_wait(db):
    with db.another() as waiter, ThreadPoolExecutor() as threads, db.another() as holder:
        holder.execute("SELECT pg_advisory_lock(1)")
        threads.submit(waiter.execute, "SELECT pg_advisory_xact_lock(1)")
        until(lambda: db.value("SELECT count(waitstart) FROM pg_locks WHERE pid = %s", waiter.info.backend_pid))
        yield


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


@pytest.mark.parametrize("schema", [SCHEMA, SCHEMA_3], ids=["current", "control"])
@pytest.mark.parametrize(
    ("blocked", "resumers", "places", "minutes"),
    [
        ([8], 3, 8, 4000),
        ([1] * 8, 3, 8, 4000),
        ([8], 2, 8, 4000),
        ([4, 4], 2, 8, 4000),
        ([20], 3, 8, 4000),
        ([2], 3, 2, 3),
    ],
)
def test_blocked_functions_leave_a_place_free(create, begin, schema, blocked, resumers, places, minutes):
    """Each of the first polls takes the next number of new functions. What they wait for is not in the database."""
    db, runs = create(schema), [[] for _ in range(resumers)]
    for turn, count in enumerate(blocked + [0] * 9):
        for _ in range(count):
            begin(uuid4().hex, db=db)
        # All are due, the new ones first.
        db.execute("UPDATE claimlock_resumables SET due_at = to_timestamp(tries)")
        running = runs[turn % resumers]
        fill(db, running, min(places, len(running) + count) if count else places, minutes)
    free = [running for running in runs if len(running) < places]
    assert bool(free) == (schema == SCHEMA)
    for number in range(10 if free else 0):
        begin(f"other {number}", db=db)
        make_due(db, f"other {number}")
        assert id_of(take_any(db, *free[0])) == f"other {number}"


def test_first_takeovers_are_prompt_beside_hung_ones(db, begin):
    for key in "abcdefgh":
        begin(key)
    for taken in (8, 7):
        make_due(db)
        fill(db, running := [], 8)
        assert len(running) == taken
    assert take_any(db), "another resumer takes the eighth"


@pytest.mark.parametrize(
    ("minutes", "change", "is_taken"),
    [
        (3, "SELECT", False),
        (5, "SELECT", True),
        (3, "SELECT claimlock_settle('b', NULL)", True),
        (3, """SELECT claimlock_postpone('{"id": "b", "tries": 2}')""", True),
    ],
    ids=["control", "later", "operator", "reported"],
)
def test_hung_takeover_only_delays_a_second_takeover(db, begin, minutes, change, is_taken):
    for key in "ba":
        begin(key)
        for _ in range(2):
            make_due(db, key)
            hung = take_any(db)
    db.execute(change)
    make_due(db, "b")
    assert bool(take_any(db, aged(hung, minutes))) == is_taken


@pytest.mark.parametrize(
    ("before", "is_elsewhere", "change", "is_taken"),
    [
        (2, False, "SELECT", False),
        (1, False, "SELECT", True),
        (2, True, "SELECT", True),
        (2, False, "UPDATE claimlock_resumables SET due_at = (step->>'taken_over_at')::timestamptz", True),
        (2, False, "UPDATE claimlock_resumables SET step = step || jsonb_build_object('taken_over_at', now())", True),
        (2, False, "REVOKE SELECT ON pg_locks FROM PUBLIC", True),
    ],
    ids=["second takeover", "first takeover", "other database", "later wait", "earlier wait", "no access"],
)
def test_idle_resumer_during_a_lock_wait(db, create, begin, before, is_elsewhere, change, is_taken):
    role = "role_" + uuid4().hex
    db.execute(f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    begin("a")
    for _ in range(before):
        make_due(db)
        take_any(db)
    with lock_wait(create() if is_elsewhere else db):
        db.execute("UPDATE claimlock_resumables SET due_at = now()")
        db.execute(f"{change}; SET ROLE {role}")
        assert bool(take_any(db)) == is_taken
    assert is_taken or take_any(db), "the wait has ended"


@pytest.mark.parametrize(("poll", "sqlstate"), [("""take_any('["f"]', '[]')""", "55P03"), ("take('f')", "57014")])
def test_only_a_background_poll_stops_waiting_for_a_locked_table(db, poll, sqlstate):
    db.execute("SET statement_timeout = '7s'")
    with db.another() as other, other.transaction():
        other.execute("LOCK claimlock_effects, claimlock_resumables")
        with fails(sqlstate):
            db.value(f"SELECT claimlock_{poll}")


def test_poll_locks_no_row_beyond_the_next_of_each_name(db, begin):
    for key, name in zip("abcde", "fffgg", strict=True):
        begin(key, function=name)
    make_due(db, *"abcde")
    unlocked = "SELECT string_agg(id, '' ORDER BY id) FROM (TABLE claimlock_resumables FOR UPDATE SKIP LOCKED) AS free"
    with db.another() as other, db.transaction():
        assert id_of(take_any(db, names=["f", "g", "f"])) == "a"
        assert db.value("SELECT count(*) FROM pg_cursors WHERE name <> ''") == 0
        assert other.value(unlocked) == "bce"
        assert id_of(take_any(other, names=["f", "g"])) == "b"


@pytest.mark.parametrize("schema", [SCHEMA, SCHEMA_4], ids=["current", "control"])
@pytest.mark.parametrize("cause", ["takeover", "lock wait", "given up"])
def test_poll_reads_each_skipped_function_once(create, begin, schema, cause):
    """Counts index entries, which unlike time do not depend on the machine."""
    db, functions = create(SCHEMA_4, schema), 200
    db.execute(DUE, [functions])
    begin("last", db=db)
    running = [aged('{"id": "other", "is_alone": true}', 0.1)] if cause == "takeover" else []
    reads = "SELECT pg_stat_get_xact_tuples_returned('claimlock_resumables_due'::regclass)"
    with lock_wait(db) if cause == "lock wait" else nullcontext():
        db.execute(TAKEN_OVER + (", give_up_at = now()" if cause == "given up" else "") + " WHERE id <> 'last'")
        db.execute("UPDATE claimlock_resumables SET due_at = now() WHERE id = 'last'")
        with db.transaction():
            before = db.value(reads)
            assert id_of(take_any(db, *running, names=["f", "g"])) == "last"
            count = db.value(reads) - before
    assert (functions <= count <= 2 * functions) == (schema == SCHEMA), count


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
