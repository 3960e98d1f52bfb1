"""The rules of `resend_within` that no client changes, and what operators see of them."""

import re
from functools import partial

import pytest
from database import SCHEMA, SCHEMA_2, SCHEMA_3, Connection, fails
from incident import Terminal, create_database
from runs import HOUR, take

RESEND = {"version": 3, "resend_within_ms": 12 * HOUR}
AGES = """
SELECT ARRAY[extract(epoch FROM age), call_age, extract(epoch FROM now() - at)]::int[]
FROM claimlock_pending, claimlock_backlog
"""


@pytest.fixture(scope="module")
def database_url(postgres):
    return create_database(postgres)


@pytest.fixture
def db(database_url):
    with Connection.connect(database_url, autocommit=True) as db:
        db.execute("TRUNCATE claimlock_effects, claimlock_resumables")
        yield db


def send(db, step):
    """What a client does if `recover` finds nothing. Returns the number of the try that it may send, or None."""
    reply = db.call("intend", step, 0)
    if reply.get("may_rerun"):
        reply = db.call("intend", step, reply["tries"])
    return reply["tries"] if reply["action"] == "run" else None


def pass_time(db, time):
    columns = db.execute("TABLE claimlock_effects").description
    changes = [f"{c.name} = {c.name} - interval '{time}'" for c in columns if c.type_display == "timestamptz"]
    db.execute("UPDATE claimlock_effects SET " + ", ".join(changes))


def play(db, step, events):
    """Returns the number of the latest try.

    "send" is a try with a window of 12 hours, "send:N" with N hours, "rerun" with `rerun_after`,
    and "plain" with neither.
    """
    for number, event in enumerate(events.split()):
        match event.partition(":"):
            case "send" | "rerun" | "plain" as kind, _, hours:
                window = RESEND | {"resend_within_ms": int(hours or 12) * HOUR}
                options = {"send": window, "rerun": {"rerun_after_ms": HOUR}, "plain": {}}[kind]
                latest = step(invocation=str(number), **options)
                tries = send(db, latest)
                assert tries, event
            case "unsent", _, _:
                db.call("unsent", latest, tries)
            case "withdraw", _, _:
                db.call("withdraw", latest)
            case "allow-retry", _, _:
                db.execute("SELECT claimlock_resolve(id, tries, NULL) FROM claimlock_pending")
            case "upgrade", _, _:
                db.execute(SCHEMA)
            case _:
                pass_time(db, event)
    return tries


@pytest.mark.parametrize(
    ("events", "is_resent"),
    [
        ("send", True),
        ("send 11h", True),
        ("send 13h", False),
        ("send 11h send 2h", False),
        ("send:1 2h", False),
        ("send 1h send:2 2h", False),
        ("send 3h send 3h send:7 2h", False),
        ("plain", False),
        ("send unsent 20h send 11h", True),
        ("send withdraw 20h send 11h", True),
        ("plain unsent send", True),
        ("send unsent plain", False),
        ("send 11h allow-retry send", True),
        ("send 11h allow-retry send 2h", False),
        ("send 11h allow-retry send unsent send 2h", False),
        ("send allow-retry plain", False),
        ("plain allow-retry send", False),
        ("send send withdraw 13h", False),
    ],
)
def test_window(db, step, events, is_resent):
    tries = play(db, step, events)
    assert send(db, step()) is None, "a try without the option may lack the provider's key"
    assert send(db, step(**RESEND)) == (tries + 1 if is_resent else None)


@pytest.mark.parametrize(
    ("schema", "events", "age", "try_age"),
    [
        (4, "send 1h", 1, 1),
        (4, "send 2h send 2h send 1h", 5, 1),
        (4, "send 2h send withdraw 1h", 3, 1),
        (4, "rerun 2h rerun 2h rerun 1h", 5, 1),
        (4, "send unsent 9h send 1h", 1, 1),
        (4, "rerun unsent 9h rerun 2h rerun 2h rerun 1h", 5, 1),
        (4, "send 2h send 2h allow-retry send 1h", 1, 1),
        (4, "send 2h send 2h allow-retry send 2h send 1h", 3, 1),
        (3, "send 2h send 1h upgrade", 3, 1),
        (3, "send unsent 9h send 2h send 1h upgrade send", 3, 0),
        (3, "rerun unsent 9h rerun 2h upgrade rerun 1h", 3, 1),
        (2, "plain 1h upgrade", 1, 1),
        (2, "rerun 2h rerun 2h upgrade rerun 1h", 5, 1),
    ],
)
def test_age(shop, create, step, key, tmp_path, schema, events, age, try_age):
    """The view, the alert's count and the listing agree. The ages are in hours."""
    db = create({2: SCHEMA_2, 3: SCHEMA_3, 4: SCHEMA}[schema])
    play(db, partial(step, id=key), events)
    url = f"postgres://postgres@127.0.0.1:{db.info.port}/{db.info.dbname}"
    command = f"claimlock steps ls --kind call -o json --steps-database-url '{url}' --min-age {age}h"
    [line] = Terminal(shop, tmp_path).json(command)
    seconds = [line["ageSeconds"], *db.value(AGES), line["tryAgeSeconds"]]
    assert [each // 3600 for each in seconds] == [age] * 3 + [try_age] * 2


def test_age_control(create, step, key):
    """Schema 3 counts from the latest try."""
    db = create(SCHEMA_3)
    play(db, partial(step, id=key), "send 2h send 1h")
    assert [each // 3600 for each in db.value(AGES)] == [1, 1, 1]


def test_operator_is_stopped_by_the_latest_try(shop, db, key, tmp_path):
    worker = shop.start_worker("python", RESEND_WITHIN_MS=str(12 * HOUR))
    for pause in ("2h", "0"):
        shop.provider.fail(key, "sending", 504)
        assert worker.post(key).status_code == 409
        pass_time(db, pause)
    terminal = Terminal(shop, tmp_path)
    assert re.search(r" 2h.*; latest try \w+ ago", terminal.run("claimlock steps ls --min-age 15m"))
    terminal.run("claimlock steps ls --min-age 15m -o json > pending.jsonl")
    refusal = terminal.run("claimlock steps allow-retry --from pending.jsonl --reason test --yes", 82)
    assert "less than 15 minutes" in refusal


def test_one_caller_wins_a_resend(db, step):
    first, second, third = (step(**RESEND) for _ in range(3))
    send(db, first)
    assert [db.call("intend", each, 0)["may_rerun"] for each in (second, third)] == [True, True]
    assert [db.call("intend", each, 1)["action"] for each in (second, third)] == ["run", "recover"]


@pytest.mark.parametrize(("pause", "is_reported"), [("11h", False), ("13h", True)])
def test_late_worker_is_reported_only_after_the_window(db, step, pause, is_reported):
    first = step(**RESEND)
    assert [send(db, first), send(db, step(**RESEND))] == [1, 2]
    pass_time(db, pause)
    assert ("may have happened twice" in str(db.call("record", first, 1, "1", "")["error"])) == is_reported


@pytest.mark.parametrize(
    ("change", "action"),
    [
        ("1", "run"),
        ("claimlock_resolve(id, tries, '1') FROM claimlock_pending", "replay"),
        ("claimlock_settle(id, '1') FROM claimlock_unfinished", None),
    ],
    ids=["control", "recorded", "ended"],
)
def test_operator_acts_during_the_lookup(db, start, change, action):
    caller = start()
    caller.once("accept")
    caller.intend("refund", **RESEND)
    resumer = take(db)
    resumer.once("accept")
    assert resumer.intend("refund", **RESEND) == "recover"
    db.execute("SELECT " + change)
    if action:
        assert resumer.intend("refund", 1, **RESEND) == action
    else:
        with fails("55P03", "its function has ended"):
            resumer.intend("refund", 1, **RESEND)


def test_call_of_a_released_version_is_not_resent(create, step):
    db = create(SCHEMA_2)
    assert send(db, step()) == 1
    db.execute(SCHEMA)
    assert send(db, step(**RESEND)) is None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rerun_after_ms": HOUR}, "cannot be combined"),
        ({"resend_within_ms": 0}, "from 1 ms to 365 days, got 0 ms"),
        ({"resend_within_ms": -1}, "got -1 ms"),
        ({"resend_within_ms": 12 * HOUR * 1000}, "from 1 ms to 365 days"),
        ({"resend_within_ms": 2**64}, "from 1 ms to 365 days"),
    ],
)
def test_bad_option(db, step, options, message):
    with fails("CL011", message):
        send(db, step(**RESEND | options))
    assert db.value("SELECT count(*) FROM claimlock_effects") == 0


@pytest.mark.parametrize(
    ("is_first", "options", "change", "detail", "resend_by"),
    [
        (False, RESEND, "SELECT", "a resumer may resend it for 1", "resumer"),
        (True, RESEND, "SELECT", "only a retry may resend it, for 1", "retry"),
        (False, RESEND, "UPDATE claimlock_resumables SET due_at = NULL", "only a retry may resend it", "retry"),
        (False, RESEND, "UPDATE claimlock_effects SET resend_until = now()", "will not be resent", None),
        (False, RESEND, "SELECT claimlock_settle(id, '1') FROM claimlock_unfinished", "will not be resent", None),
        (False, {}, "SELECT", "no resend window", None),
    ],
    ids=["later", "first", "given-up", "expired", "ended", "without"],
)
def test_operator_sees_who_resends(shop, db, start, key, tmp_path, is_first, options, change, detail, resend_by):
    run, reference = start(), key[::-1]
    if not is_first:
        run.once("order")
    run.intend("call", id=reference, **options)
    db.execute(change)
    terminal = Terminal(shop, tmp_path)
    for command in ("ls --kind call", f"get {reference}"):
        assert detail in terminal.run(f"claimlock steps {command}")
    [line] = terminal.json("claimlock steps ls --kind call -o json")
    assert (line.get("resendBy"), line.get("resendForSeconds", 0) > 11 * 3600) == (resend_by, bool(resend_by))
