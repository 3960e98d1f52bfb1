"""The rules of resumable functions that no client changes."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from uuid import uuid4

import pytest
from database import SCHEMA, SCHEMA_2, fails
from runs import HOUR, Run, rows, take
from support import until


@pytest.fixture
def db(create):
    return create(SCHEMA)


@pytest.fixture
def other(db):
    with db.another() as other:
        yield other


def test_first_input_and_result_win(db, start):
    first, second = start(input='"a"'), start(input='"b"')
    assert second.reply == {"action": "run", "input": '"a"'}
    assert [first.close("1"), second.close("2"), start().reply["result"]] == ["1"] * 3
    assert (second.fail(), rows(db)) == ("replay", (0, 0))


@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize("changes", [{"request": "other"}, {"issuer": "b"}])
def test_mismatch(start, changes, is_closed):
    run = start(issuer="a")
    if is_closed:
        run.close()
    with fails("CL010"):
        start(**changes)


def test_input_limit(start):
    with fails("CL011", "input has 65537 bytes"):
        start(input=json.dumps("x" * 65535))
    assert start(input=json.dumps("x" * 65534)).reply["action"] == "run"


@pytest.mark.parametrize("end", [Run.fail, lambda run: take(run.db)], ids=["fail", "take"])
def test_no_step_starts_after_a_discard(db, start, end):
    run = start()
    end(run)
    assert (rows(db), run.fail()) == ((0, 0), "keep")
    for action in (lambda: run.once("a"), lambda: run.intend("a"), run.close):
        with fails("55P03"):
            action()


@pytest.mark.parametrize("how", ["unsent", "rerun", "renamed"])
def test_resumer_never_starts_the_first_step(db, start, how):
    caller = start()
    caller.intend("charge")
    resumer = take(db)
    assert resumer.intend("charge") == "recover"
    if how == "unsent":
        db.call("unsent", caller.own("charge"), 1)
    db.age(caller.own("charge"))
    with fails("55P03", "never starts the first step"):
        resumer.once("order") if how == "renamed" else resumer.intend("charge", 1, rerun_after_ms=HOUR)
    assert start().intend("charge", 1, rerun_after_ms=HOUR) == "run"


def test_input_is_kept_while_a_charge_may_be_reported(db, start):
    slow = start()
    slow.intend("charge")
    db.execute("SELECT claimlock_resolve(id, tries, NULL) FROM claimlock_pending")
    retry = start()
    retry.intend("charge")
    db.call("unsent", retry.own("charge"), 2)
    assert (retry.fail(), take(db), rows(db)) == ("discard", None, (1, 0))
    with db.transaction(force_rollback=True):
        db.execute("UPDATE claimlock_resumables SET give_up_at = now(), due_at = now() - interval '1 s'")
        db.execute("SELECT claimlock_take('f')")
        assert rows(db) == (0, 0)
    db.call("record", slow.own("charge"), 1, "1", "")
    assert take(db).intend("charge") == "replay"


@pytest.mark.parametrize("how", ["unsent", "withdraw", "resolve_unsent"])
@pytest.mark.parametrize("case", ["rerun", "upgraded during the rerun", "ruled out", "control"])
def test_unsent_rerun_leaves_the_first_try_pending(create, start, how, case):
    db = create(SCHEMA if case in ("rerun", "ruled out") else SCHEMA_2)
    first, second = start(db), start(db)
    first.intend("charge")
    db.age(first.own("charge"))
    if case == "ruled out":
        db.execute("SELECT claimlock_resolve(id, tries, NULL) FROM claimlock_pending")
    assert second.intend("charge", 1, rerun_after_ms=HOUR, invocation="b") == "run"
    if case.startswith("upgraded"):
        db.execute(SCHEMA)
    is_pending, call = case not in ("ruled out", "control"), second.own("charge") | {"invocation": "b"}
    if how == "resolve_unsent":
        assert db.value("SELECT claimlock_resolve_unsent(%s, 'b')", call["id"]) != is_pending
    elif how == "withdraw":
        db.call(how, call)
    else:
        with fails("55P03", "an earlier try may have been sent") if is_pending else nullcontext():
            db.call(how, call, 2)
    assert db.value("SELECT count(*) FROM claimlock_pending") == is_pending
    assert second.fail() == ("keep" if is_pending else "discard")
    if is_pending:
        assert take(db).intend("charge") == "recover"
        db.execute("SELECT claimlock_resolve(id, tries, NULL) FROM claimlock_pending")
    third = start(db)
    assert third.intend("charge") == "run"
    db.call("unsent", third.own("charge"), 3)


NEXT = pytest.mark.parametrize(
    "next", [lambda run: run.once("z"), lambda run: run.intend("z"), Run.close], ids=["once", "call", "close"]
)


@NEXT
def test_rolled_back_step(db, start, next):
    run = start()
    with db.transaction(force_rollback=True):
        run.once("order")
    with fails("CL011", '"order" is not committed'):
        next(run)
    # The run's result for the step is not the stored one.
    start().once("order")
    with fails("55P03", "rolled back"):
        next(run)


@NEXT
def test_uncommitted_step(db, other, start, next):
    run = start()
    with db.transaction():
        run.once("order")
        run.db = other
        with fails("CL011", '"order" is not committed'):
            next(run)


def test_close_in_a_transaction(db, start):
    run = start()
    with fails("CL011", "transaction is not committed"), db.transaction():
        run.once("order")
        run.close()


def test_retried_transaction(db, start):
    run = start()
    run.once("first")
    for is_conflict in (True, False):
        with db.transaction(force_rollback=is_conflict):
            assert [run.once("order"), run.once("stock")] == ["run", "run"]
    assert run.close() == "1"


@NEXT
@pytest.mark.parametrize("recorded", [Run.once, Run.intend])
def test_skipped_step(start, recorded, next):
    recorded(start(), "charge")
    with fails("CL011", 'skipped the recorded step "charge"'):
        next(start())


@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_concurrent_runs_cannot_branch(db, other, start, level):
    ship, refund = start(), start(other)
    other.execute(f"SET default_transaction_isolation = '{level}'; SET lock_timeout = 0")
    # Without the limit, the test does not depend on how soon the first run commits.
    db.execute("ALTER FUNCTION claimlock_intend RESET lock_timeout")
    with ThreadPoolExecutor() as threads:
        with db.transaction():
            ship.once("ship")
            refused = threads.submit(refund.intend, "refund")
            until(lambda: db.value("SELECT count(*) FROM pg_locks WHERE NOT granted"))
        with fails("CL011" if level == "READ COMMITTED" else "40001"):
            refused.result()


def test_two_functions_cannot_share_a_step(start, key):
    first = start()
    first.once("order")
    with fails("CL011", "already used"):
        start(id=key + "g", function="g", attempt=first.step["attempt"]).once("order")


@pytest.mark.parametrize("is_settled", [False, True])
def test_renamed_function_only_replays(db, start, key, is_settled):
    old = start()
    old.once("charge")
    if is_settled:
        db.execute("SELECT claimlock_settle(id, '0') FROM claimlock_unfinished")
    new = start(id=key + "g", function="g")
    assert new.once("charge") == "replay"
    with fails("CL011", "steps of another function"):
        new.once("order")
    if not is_settled:
        resumer = take(db)
        assert [resumer.once("charge"), resumer.once("order")] == ["replay", "run"]
        new = start(id=key + "g", function="g")
        assert [new.once("charge"), new.once("order"), new.close()] == ["replay", "replay", "1"]


def test_new_first_step_restarts_the_schedule(db, start):
    start().intend("charge")
    db.execute("UPDATE claimlock_resumables SET give_up_at = now(), due_at = NULL")
    db.execute("SELECT claimlock_resolve(id, tries, NULL) FROM claimlock_pending")
    start().intend("charge")
    assert take(db).intend("charge") == "recover"


def test_settle(db, start):
    run = start()
    run.once("order")
    run.intend("receipt")
    assert db.value("SELECT pending FROM claimlock_unfinished") == run.own("receipt")["id"]
    assert db.value("SELECT claimlock_settle(%s, '0')", run.step["id"]) == {"order": 1, "receipt": None}
    with fails("55P03", "has ended"):
        run.once("ship")
    with fails("CL011", "is not unfinished"):
        db.value("SELECT claimlock_settle(%s, '2')", run.step["id"])
    assert (start().reply["result"], rows(db)) == ("0", (0, 0))


def test_function_that_ends_during_an_open(db, other, start):
    """Under REPEATABLE READ, the open does not see the result, and stores the function again."""
    first = start()
    other.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    first.close("7")
    second = start(other)
    other.execute("COMMIT")
    with fails("55P03", "has ended"):
        second.once("order")
    assert (second.close(), rows(db)) == ("7", (0, 0))


@pytest.mark.parametrize("first", ["function", "bare step"])
def test_sweep_keeps_unfinished_functions(db, start, step, first):
    """The role has only the privileges that schema 1 needed."""
    role = "sweeper_" + uuid4().hex
    db.execute(f"CREATE ROLE {role}; GRANT SELECT, UPDATE, DELETE ON claimlock_effects TO {role}")

    def sweep():
        db.execute("UPDATE claimlock_effects SET at = now() - interval '36 days'")
        with db.transaction():
            db.execute(f"SET LOCAL ROLE {role}")
            return db.value("SELECT claimlock_sweep()")

    if first == "bare step":
        db.once(step("order"))
    run = start()
    run.once("order")
    assert sweep() == 0
    run.close()
    assert sweep() == 2


@pytest.mark.parametrize(("own", "effective"), [("1d", "80s"), ("30h", "80s"), ("23h", "23h")])
def test_idle_timeout_of_a_day_is_unset(db, start, step, own, effective):
    db.execute(f"SET idle_in_transaction_session_timeout = '{own}'")
    run = start()
    for begin in [lambda: run.once("a"), lambda: db.once(step("bare"))]:
        with db.transaction():
            begin()
            assert db.value("SHOW idle_in_transaction_session_timeout") == effective


def test_view_is_read_only(db):
    with fails("55000"):
        db.execute("DELETE FROM claimlock_unfinished")
