"""The rules of the SQL functions that no client changes."""

import json
import subprocess
from contextlib import contextmanager
from uuid import uuid4

import psycopg
import pytest
from claimlock.testing import find_binary
from shop import until


class Connection(psycopg.Connection):
    def value(self, query, *parameters):
        return self.execute(query, parameters).fetchone()[0]

    def call(self, function, step, *parameters):
        query = f"SELECT claimlock_{function}(%s{', %s' * len(parameters)})"
        return json.loads(self.value(query, json.dumps(step), *map(str, parameters)))

    def once(self, step, result="1"):
        with self.transaction():
            reply = self.call("begin", step)
            if reply["action"] == "run":
                self.call("finish", step, result, "")
        return reply

    def age(self, step):
        old = "now() - interval '36 days'"
        self.execute(f"UPDATE claimlock_effects SET at = {old}, created_at = {old} WHERE id = %s", [step["id"]])


def connect(database_url):
    with Connection.connect(database_url, autocommit=True) as db:
        yield db


db, other = pytest.fixture(connect, name="db"), pytest.fixture(connect, name="other")


@pytest.fixture
def step(key):
    """Each call describes a new attempt."""

    def step(name="a", **changes):
        names = {"claim": key, "id": key + name, "scope": "", "key": key, "name": name, "attempt": uuid4().hex}
        return names | {"version": 1, "request": "r", "lease_ms": 40_000, "retention_ms": 86_400_000} | changes

    return step


@contextmanager
def fails(sqlstate, message=None):
    with pytest.raises(psycopg.Error, match=message) as raised:
        yield
    assert raised.value.sqlstate == sqlstate


def test_applying_again_keeps_rows_and_newer_versions(db, step):
    schema = subprocess.check_output([find_binary(), "schema"], text=True)
    db.once(step())
    with db.transaction(force_rollback=True):
        # With parameters, as many migration tools send it.
        db.execute(schema, [], prepare=True)
        assert db.once(step())["result"] == "1"
        db.execute("CREATE OR REPLACE FUNCTION claimlock_schema_version() RETURNS int LANGUAGE sql AS 'SELECT 2'")
        db.execute(schema)
        assert db.value("SELECT claimlock_schema_version()") == 2


@pytest.mark.parametrize(
    ("changes", "sqlstate"), [({"version": 2}, "CL013"), ({"request": "other"}, "CL010"), ({"issuer": "b"}, "CL010")]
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
