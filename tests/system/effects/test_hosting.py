"""The schema with a host's default grants, on a large table, and under SERIALIZABLE."""

from contextlib import ExitStack
from uuid import uuid4

import psycopg
import pytest
from database import HISTORY, SCHEMA, SCHEMA_1, SCHEMA_2, fails

SUPABASE = """
ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO anon, authenticated, service_role;
ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON FUNCTIONS TO anon, authenticated, service_role;
"""
GRANTEES = """
SELECT array_agg(DISTINCT grantee::regrole::text) FROM (
  SELECT relname, relacl FROM pg_class UNION ALL SELECT proname, proacl FROM pg_proc
) AS objects (name, acl), aclexplode(acl) WHERE starts_with(name, 'claimlock_') AND grantee <> 0
"""


@pytest.fixture(scope="module", autouse=True)
def _roles(postgres):
    with psycopg.connect(postgres.url) as db:
        db.execute("CREATE ROLE anon; CREATE ROLE authenticated; CREATE ROLE service_role")


def apply(db):
    """Returns the warnings."""
    warnings = []
    db.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
    db.execute(SCHEMA)
    return list(warnings)


def test_new_installation_grants_the_public_roles_nothing(create):
    db = create(SUPABASE)
    assert apply(db) == apply(db) == []
    assert db.value(GRANTEES) == ["postgres", "service_role"]
    assert db.value("SELECT count(*) FROM pg_proc WHERE starts_with(proname, 'claimlock_') AND prosecdef") == 0


def test_upgrade_keeps_readers_and_warns(create, step):
    db = create(SUPABASE, SCHEMA_1, "ALTER TABLE claimlock_effects ENABLE ROW LEVEL SECURITY")
    db.call("intend", step(), 0)
    db.execute("SET ROLE anon")
    with db.transaction(force_rollback=True):
        assert db.execute("DELETE FROM claimlock_pending").rowcount == 1, "the control"
    db.execute("RESET ROLE")
    [warning] = apply(db)

    db.execute("SET ROLE anon")
    assert db.value("SELECT id FROM claimlock_pending") == step()["id"]
    for write in ("DELETE FROM {}", "UPDATE {} SET tries = 0", "INSERT INTO {} (id) VALUES ('a')"):
        with fails("55000"):
            db.execute(write.format("claimlock_pending"))
    db.execute("RESET ROLE")
    db.execute(warning.partition("run: ")[2])
    assert apply(db) == []
    db.execute("SET ROLE anon")
    with fails("42501"):
        db.execute("SELECT FROM claimlock_pending")


def test_cost_does_not_grow_with_the_table(create):
    """Counts pages, which unlike time do not depend on the machine."""

    def pages(db, view="claimlock_pending"):
        plans = [
            db.value(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {query}")[0]["Plan"]
            for query in [f"SELECT * FROM {view}", "SELECT claimlock_sweep(batch => 20)"] * 2
        ]
        # The first two fill the session's caches.
        return [plan["Shared Hit Blocks"] + plan["Shared Read Blocks"] for plan in plans[2:]]

    costs = []
    for checkouts in (5_000, 50_000):
        db = create(SCHEMA_1)
        db.execute(HISTORY, [checkouts])
        db.execute("ANALYZE")
        control = pages(db)[0]
        db.execute(SCHEMA)
        costs.append([control, *pages(db), pages(db, "claimlock_backlog")[0]])
    control, *ratios = (large / small for small, large in zip(*costs, strict=True))
    assert max(ratios) <= 1.5 < control, costs


@pytest.mark.parametrize("schema", [SCHEMA, SCHEMA_2], ids=["current", "control"])
def test_late_step_reads_few_rows(create, start, schema):
    """The session plans its statements on a small table. Unlike time, counts do not depend on the machine."""
    db = create(schema, "ALTER TABLE claimlock_effects SET (autovacuum_enabled = off)")
    db.execute(HISTORY, [30])
    db.execute("ANALYZE")
    run = start(db)
    reads = "SELECT seq_scan, seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname ~ '_effects'"
    for name in map(str, range(50)):
        with db.transaction():
            before = db.execute(reads).fetchone()
            run.intend(name)
            db.call("record", run.own(name), 1, "1", "")
            scans, rows = (new - old for new, old in zip(db.execute(reads).fetchone(), before, strict=True))
        run.done.append(name)
    assert [scans == 0, rows < 250] == [schema == SCHEMA] * 2, (scans, rows)


def test_once_is_a_heap_only_update(create, step):
    db = create(SCHEMA)
    with db.transaction():
        db.once(step())
        assert db.value("SELECT pg_stat_get_xact_tuples_hot_updated('claimlock_effects'::regclass)") == 1


def test_rows_changed_by_hand_are_listed(create):
    db = create(SCHEMA)
    db.execute(HISTORY, [100])
    assert db.value("SELECT count(*) FROM claimlock_pending") == 10
    db.execute("UPDATE claimlock_effects SET result = NULL WHERE tries > 0")
    assert db.value("SELECT count(*) FROM claimlock_pending") == 100


@pytest.mark.parametrize("schema", [SCHEMA, SCHEMA_1], ids=["current", "control"])
def test_serializable_steps_of_other_keys(create, step, schema):
    """For a table that fits in a few pages, the planner prefers a sequential scan, which locks all of it."""
    db = create(schema)
    db.execute(HISTORY, [10])
    db.execute("ANALYZE")
    steps = [step(claim=uuid4().hex) for _ in range(2)]
    with ExitStack() as stack:
        both = [db, stack.enter_context(db.another())]
        for connection, each in zip(both, steps, strict=True):
            connection.execute("BEGIN ISOLATION LEVEL SERIALIZABLE")
            connection.call("begin", each)
        if schema == SCHEMA_1:
            stack.enter_context(fails("40001"))
        for connection, each in zip(both, steps, strict=True):
            connection.call("finish", each, "1", "")
            connection.execute("COMMIT")
    assert db.value("SELECT count(*) FROM claimlock_effects WHERE name = 'a'") == (1 if schema == SCHEMA_1 else 2)
