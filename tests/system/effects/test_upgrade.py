"""Upgrades of the schema, under clients that have only the privileges that the older version needed."""

import threading
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from database import HISTORY, ORDERS, SCHEMA, SCHEMA_1, SCHEMA_2, SCHEMA_3, SCHEMA_4, fails
from runs import HOUR, Run
from support import run, until

# The versions that lack a column, so that their upgrade locks the table.
OLD = {1: SCHEMA_1, 2: SCHEMA_2, 3: SCHEMA_3}
RELEASED = OLD | {4: SCHEMA_4}
# The role owns nothing, and may call only the functions that exist now.
PRIVILEGES = """
DO 'BEGIN CREATE ROLE application LOGIN; EXCEPTION WHEN duplicate_object THEN NULL; END';
GRANT SELECT, INSERT, UPDATE ON claimlock_effects, claimlock_fences, orders TO application;
GRANT USAGE ON orders_id_seq TO application;
REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA public FROM PUBLIC;
GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO application;
ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC;
"""
PENDING = "SELECT array_agg(id ORDER BY id) FROM claimlock_pending"
ALL_PENDING = (
    "SELECT array_agg(id ORDER BY id) FROM claimlock_effects WHERE tries > 0 AND result IS NULL AND NOT unsent"
)


@pytest.mark.parametrize("version", OLD)
def test_under_load(create, step, version):
    """A stalled transaction delays the upgrade, but the upgrade does not pass that delay on to payments.

    Today's clients refuse these schemas, so the test sends the statements of the clients that run during the upgrade.
    """
    owner = create(OLD[version], ORDERS, PRIVILEGES)
    if version > 1:
        owner.execute("GRANT SELECT, INSERT, UPDATE, DELETE ON claimlock_resumables TO application")
    owner.execute(HISTORY, [20_000])
    paid, done = [], threading.Event()

    def connect():
        db = owner.another()
        db.execute("SET ROLE application")
        return db

    def pay(db):
        key = uuid4().hex
        charge, order = (step(name, claim=key, key=key, id=key + name) for name in ("charge", "order"))
        if version > 1:
            own = step("resumable:f", claim=key, key=key, id=key, function="f", version=2)
            function = Run(db, own | {"delay_ms": HOUR, "give_up_ms": 72 * HOUR})
            db.call("open", function.step, "{}")
            charge, order = function.own("charge"), function.own("order") | {"done": ["charge"]}
        assert db.call("intend", charge, 0)["action"] == "run"
        db.call("confirm", charge, 1)
        db.call("record", charge, 1, "1", "")
        assert db.once(order)["action"] == "run"
        if version > 1:
            function.done = ["charge", "order"]
            assert function.close() == "1"
        paid.append(key)

    def buy():
        with connect() as db:
            while not done.wait(0.05):
                pay(db)

    def monitor():
        """It locks a view and then its tables, which could deadlock with the upgrade."""
        with owner.another() as db:
            while not done.wait(0.01):
                db.execute("TABLE claimlock_backlog" if version > 1 else "TABLE claimlock_pending")

    def wait_for_payments():
        target = len(paid) + 20
        until(lambda: len(paid) >= target or [buyer.result() for buyer in buyers if buyer.done()])

    with ThreadPoolExecutor() as threads, connect() as stalled:
        stalled.call("intend", call := step("call"), 0)
        buyers = [threads.submit(each) for each in (buy, buy, monitor)]
        try:
            with stalled.transaction():
                assert stalled.once(step("order"))["action"] == "run"
                upgrade = threads.submit(owner.execute, SCHEMA)
                wait_for_payments()
                assert not upgrade.done()
            upgrade.result()
            assert call["id"] in owner.value(PENDING)
            wait_for_payments()
        finally:
            done.set()
        for buyer in buyers:
            buyer.result()
        stalled.call("record", call, 1, "1", "")
    finished = (
        "SELECT count(*) FROM claimlock_effects WHERE key = ANY (%s) AND name IN ('charge', 'order') AND result = '1'"
    )
    assert owner.value(finished, paid) == 2 * len(paid)
    assert len(owner.value(PENDING)) == 10
    assert owner.value("SELECT has_function_privilege('application', 'claimlock_withdraw(text)', 'EXECUTE')")


@pytest.mark.parametrize("old", RELEASED.values(), ids=RELEASED)
def test_every_path_of_a_step_keeps_its_privileges(create, step, old):
    db = create(old, ORDERS, PRIVILEGES, SCHEMA)
    db.execute("SET ROLE application")
    assert [db.once(step("order"))["action"] for _ in range(2)] == ["run", "replay"]
    unsent, sent = step(), step()
    assert db.call("intend", unsent, 0)["action"] == "run"
    db.call("unsent", unsent, 1)
    assert db.call("intend", sent, 0)["action"] == "run"
    db.call("confirm", sent, 2)
    assert db.call("intend", step(), 0)["action"] == "recover"
    db.call("record", step(), 2, "1", "")
    assert db.call("intend", step(), 0)["action"] == "replay"


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_no_pending_call_is_missed(create, step, level):
    db = create(SCHEMA_1)
    db.execute(HISTORY, [100])
    db.call("intend", unsent := step("unsent"), 0)
    db.call("unsent", unsent, 1)
    # The upgrade stops after its scan, so that a call can start between the scan and the second lock.
    scanned = "scan_time := clock_timestamp() - scan_start;"
    assert scanned in SCHEMA
    db.execute("SELECT pg_advisory_lock(1)")
    with db.another() as owner, ThreadPoolExecutor() as threads:
        owner.execute(f"SET default_transaction_isolation = '{level}'")
        upgrade = threads.submit(owner.execute, SCHEMA.replace(scanned, scanned + "PERFORM pg_advisory_xact_lock(1);"))
        until(lambda: db.value("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"))
        db.call("intend", during := step("during", invocation="1"), 0)
        db.execute("SELECT pg_advisory_unlock(1)")
        upgrade.result()
    db.call("intend", step("unsent"), 0)
    assert len(db.value(PENDING)) == 12
    assert db.value(PENDING) == db.value(ALL_PENDING)
    # Schema 1 stored this intent without its invocation.
    db.call("confirm", during, 1)
    db.call("unsent", during, 1)


def test_large_table_is_indexed_afterwards(create):
    db, warnings = create(SCHEMA_1), []
    db.execute(HISTORY, [100])
    db.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
    db.execute(SCHEMA.replace("scan_time < interval '1 s'", "false"))
    assert len(db.value(PENDING)) == 10
    db.execute(SCHEMA)
    first, second = warnings
    assert first == second
    for statement in first.partition("transaction: ")[2].split("; "):
        db.execute(statement)
    warnings.clear()
    db.execute(SCHEMA)
    assert warnings == []


@pytest.mark.parametrize("version", OLD)
def test_blocked_upgrade_changes_nothing(create, version):
    db = create(OLD[version])
    with db.another() as backup, fails("55P03", "nothing was changed"):
        backup.execute("BEGIN; SELECT FROM claimlock_effects")
        db.execute(SCHEMA.replace("failures = 60", "failures = 2"))
    assert db.value("SELECT claimlock_schema_version()") == version


def test_version_4_is_upgraded_beside_an_open_transaction(create, step):
    db = create(SCHEMA_4)
    with db.another() as worker, worker.transaction():
        worker.once(step(version=4))
        db.execute("SET statement_timeout = '30s'")
        db.execute(SCHEMA)
    assert db.once(step(version=4))["action"] == "replay"


@pytest.mark.parametrize("old", RELEASED.values(), ids=RELEASED)
def test_upgraded_schema_equals_a_new_one(postgres, old):
    def dump(*scripts):
        text = run("pg_dump", "--schema-only", "--no-privileges", postgres.create_database(*scripts))
        # Newer versions write a random key after a backslash.
        return [line for line in text.splitlines() if not line.startswith("\\")]

    assert dump(old, SCHEMA) == dump(SCHEMA) != dump(old)


def test_old_script_changes_nothing(create):
    assert create(SCHEMA, *RELEASED.values()).value("SELECT claimlock_schema_version()") == 5
