"""The rules of the SQL functions that no client changes."""

import json

import pytest
from database import SCHEMA, Connection, fails
from support import until


def connect(database_url):
    with Connection.connect(database_url, autocommit=True) as db:
        yield db


db, other = pytest.fixture(connect, name="db"), pytest.fixture(connect, name="other")


def test_applying_again_keeps_rows_and_newer_versions(db, step):
    db.once(step())
    with db.transaction(force_rollback=True):
        # With parameters, as many migration tools send it.
        db.execute(SCHEMA, [], prepare=True)
        assert db.once(step())["result"] == "1"
        db.execute("CREATE OR REPLACE FUNCTION claimlock_schema_version() RETURNS int LANGUAGE sql AS 'SELECT 99'")
        db.execute(SCHEMA)
        assert db.value("SELECT claimlock_schema_version()") == 99


@pytest.mark.parametrize(
    ("changes", "sqlstate"), [({"version": 99}, "CL013"), ({"request": "other"}, "CL010"), ({"issuer": "b"}, "CL010")]
)
def test_refused_retry(db, step, changes, sqlstate):
    db.once(step(issuer="a"))
    with fails(sqlstate):
        db.once(step(**changes))
    assert db.once(step(issuer="a"))["result"] == db.once(step())["result"] == "1"


def test_once_needs_one_transaction(db, step):
    with fails("CL011", "autocommit"):
        db.call("begin", step())
    with fails("CL011", "without its result"), db.transaction():
        db.call("begin", step())
    with fails("CL011", "must not commit or roll back"):
        db.call("finish", step(), "1", "")


def test_rolled_back_step_can_be_retried(db, step):
    for action in ("run", "replay"):
        attempt = step()
        with db.transaction(force_rollback=True):
            db.once(attempt)
        assert db.once(attempt)["action"] == action


def test_result_limit(db, step):
    with fails("CL011", "65537 bytes"):
        db.once(step(), json.dumps("x" * 65535))
    assert db.once(step(), json.dumps("x" * 65534))["action"] == "run"


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_conflict_above_read_committed(db, other, step, level):
    db.execute(f"BEGIN ISOLATION LEVEL {level}; SELECT 1")
    other.once(step())
    with fails("40001"):
        db.call("begin", step())


@pytest.mark.parametrize(
    ("own", "changes", "effective"),
    [("0", {}, "80s"), ("0", {"lease_ms": 1}, "1min"), ("9s", {}, "9s"), ("0", {"idle_timeout_ms": 7000}, "7s")],
)
def test_timeouts(db, step, own, changes, effective):
    db.execute(f"SET idle_in_transaction_session_timeout = '{own}'")
    with db.transaction():
        db.once(step(**changes))
        assert db.value("SHOW idle_in_transaction_session_timeout") == effective
        assert db.value("SHOW lock_timeout") == "0"
    assert db.value("SHOW idle_in_transaction_session_timeout") == own


def test_stalled_transaction_is_ended(db, other, step):
    other.execute("BEGIN")
    other.call("begin", step(idle_timeout_ms=100))
    until(lambda: not db.value("SELECT count(*) FROM pg_stat_activity WHERE pid = %s", other.info.backend_pid))
    other.close()
    assert db.once(step())["action"] == "run"


def test_old_replay_warns(db, step):
    db.once(step())
    assert db.once(step())["warning"] is None
    db.age(step())
    assert "never be reused" in db.once(step())["warning"]


def test_intent_must_be_committed(db, other, step):
    attempt = step()
    db.execute("BEGIN")
    db.call("intend", attempt, 0)
    for connection in (other, db):
        with fails("CL011", "cannot run in a transaction"):
            connection.call("confirm", attempt, 1)


def test_one_caller_wins_a_rerun(db, step):
    first, second, third = (step(rerun_after_ms=40_000) for _ in range(3))
    with fails("CL011", "at least the lease"):
        db.call("intend", step(rerun_after_ms=39_999), 0)
    db.call("intend", first, 0)
    db.age(first)
    assert [db.call("intend", each, 0)["may_rerun"] for each in (second, third)] == [True, True]
    assert db.call("intend", second, 1) == {"action": "run", "tries": 2}
    db.age(first)
    assert db.call("intend", third, 1)["action"] == "recover"
    for function in ("confirm", "unsent"):
        with fails("55P03"):
            db.call(function, first, 1)
    assert db.call("record", second, 2, "2", "") == {"result": "2", "types": None, "error": None, "warning": None}
    late = db.call("record", first, 1, "1", "")
    assert late["result"] == "2"
    assert "may have happened twice" in late["error"]
    assert "differs" in late["warning"]


def test_repeated_name_warns_against_a_try_number(db, step):
    attempt = step()
    db.call("intend", attempt | {"invocation": "1"}, 0)
    with fails("CL011", "retry wrapper.*Never put a try number in a name.*item's ID"):
        db.call("intend", attempt | {"invocation": "2"}, 0)


@pytest.mark.parametrize(
    ("events", "pending"),
    [
        ("intend:a withdraw:a", None),
        ("intend:a intend:a", "a"),
        ("withdraw:a !intend:a", None),
        ("intend:a unsent:a !intend:a", None),
        ("withdraw:a withdraw:b intend:c unsent:c !intend:a !intend:b", None),
        # An earlier invocation, a later one, and a later one with the same try number.
        ("intend:a withdraw:b", "a"),
        ("intend:a withdraw:a intend:b withdraw:a", "b"),
        ("intend:a lose:a intend:b withdraw:a", "b"),
        ("intend:a lose:a intend:b !unsent:a", "b"),
    ],
)
@pytest.mark.parametrize("sender", ["client", "operator"])
def test_withdrawal_matches_one_invocation(db, step, key, events, pending, sender):
    """All invocations belong to one attempt. "!" marks a statement that is refused."""
    attempt = step()
    for event in events.split():
        action, invocation = event.split(":")
        arguments = attempt | {"invocation": invocation}
        if action == "lose":
            db.execute("DELETE FROM claimlock_effects WHERE key = %s", [key])
        elif action == "withdraw" and sender == "operator" and events.startswith("intend"):
            db.value("SELECT claimlock_resolve_unsent(%s, %s)", attempt["id"], invocation)
        elif action == "withdraw":
            db.call(action, arguments)
        elif action.startswith("!"):
            with fails("55P03"):
                db.call(action[1:], arguments, int(action == "!unsent"))
        elif action == "intend":
            tries = (reply := db.call(action, arguments, 0))["tries"]
            assert reply["action"] == "run"
        else:
            db.call(action, arguments, tries)
    query = "SELECT max(started_by) FROM claimlock_pending JOIN claimlock_effects USING (id, key) WHERE key = %s"
    assert db.value(query, key) == pending


def test_withdrawal_waits_for_an_uncommitted_intent(db, other, step):
    invocation = step(invocation="a")
    with other.transaction():
        other.call("intend", invocation, 0)
        with fails("55P03"):
            db.call("withdraw", invocation)
    db.call("withdraw", invocation)
    assert db.call("intend", step(), 0) == {"action": "run", "tries": 2}


def test_withdrawal_keeps_a_result(db, step):
    invocation = step(invocation="a")
    db.call("intend", invocation, 0)
    db.call("record", step(), 0, "7", "")
    db.call("withdraw", invocation)
    assert db.value("SELECT claimlock_resolve_unsent(%s, 'a')", invocation["id"]) is False
    assert db.call("intend", step(), 0)["result"] == "7"


def test_result_outlives_a_lost_intent(db, step):
    db.call("record", step(), 1, "7", "")
    assert db.call("intend", step(), 0)["result"] == "7"


def test_resolve(db, step):
    def resolve(tries, result):
        db.value("SELECT claimlock_resolve(%s, %s, %s)", step()["id"], tries, result)

    db.call("intend", step(), 0)
    resolve(1, None)
    assert db.call("intend", step(), 0) == {"action": "run", "tries": 2}
    with fails("CL011", "not pending"):
        resolve(1, None)
    with fails("22P02"):
        resolve(2, "not JSON")
    with fails("22023", "without quotes"):
        resolve(2, "null")
    resolve(2, '"ch_1"')
    with fails("CL011", "not pending"):
        resolve(2, None)
    assert db.call("intend", step(), 0)["result"] == '"ch_1"'


@pytest.mark.parametrize("second", ["old", "pending", "recent", "replayed", "in use"])
def test_sweep_deletes_whole_claims(db, other, step, key, second):
    db.once(step("a"))
    db.age(step("a"))
    if second == "pending":
        db.call("intend", step("b"), 0)
    else:
        db.once(step("b"))
    if second != "recent":
        db.age(step("b"))
    if second == "in use":
        other.execute("BEGIN")
    if second in ("replayed", "in use"):
        other.once(step("b"))
    until(lambda: db.value("SELECT claimlock_sweep(batch => 1)") == 0)
    assert db.value("SELECT count(*) FROM claimlock_effects WHERE key = %s", key) == (0 if second == "old" else 2)


def test_sweep_refuses_an_age_without_a_unit(db):
    with fails("22023", "at least 1 day"):
        db.value("SELECT claimlock_sweep('35')")


def test_fence(db, key):
    holder = {"version": 1, "tenant": "a", "resource": key, "token": 5, "is_held": True, "lease_ms": 1000}
    for accepted in ({}, {}, {"tenant": "b", "token": 1}, {"token": 6}):
        db.call("fence", holder | accepted)
    for rejected in ({}, {"token": 6, "is_held": False}):
        with fails("CL012"):
            db.call("fence", holder | rejected)
