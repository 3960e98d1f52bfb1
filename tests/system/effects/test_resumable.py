"""Resumable functions in each client. No caller retries, unless a test says so."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from database import ORDERS, RUN_STATEMENTS, SCHEMA, STATEMENTS, LossyProxy, instrumented
from shop import SERVICES, WITH_RECEIPT
from support import until

AFTER_CHARGE = ["recorded", "begun", "written", "finished", "committed", "mailing", "mailed", "returned"]
# "intended" is between the commit of an intent and its call: the charge for a caller, and the receipt for a resumer.
POINTS = {
    "caller": ["claimed", "intended", "sending", "charged", *AFTER_CHARGE],
    "resumer": ["claimed", "find", "intended", *AFTER_CHARGE],
}
# Charges, orders, receipts, and whether the function is listed as unfinished.
NOTHING, FINISHED, CHARGED = (0, 0, 0, False), (1, 1, 1, False), (1, 0, 0, True)
UNSENT_CHARGE, UNSENT_RECEIPT = (0, 0, 0, True), (1, 1, 0, True)
ONE_FINISHED, ONE_FAILED = {"finished": 1, "failed": 0}, {"finished": 0, "failed": 1}


@pytest.fixture(scope="module")
def database_url(postgres):
    return postgres.create_database(SCHEMA, ORDERS, *map(instrumented, STATEMENTS | RUN_STATEMENTS))


@pytest.fixture(scope="module", params=SERVICES)
def language(request):
    return request.param


@pytest.fixture(scope="module")
def proxy(database_url):
    with LossyProxy(database_url) as proxy:
        yield proxy


def warm(worker):
    assert worker.retry("warm-up").status_code == 201
    return worker


@pytest.fixture(scope="module")
def worker(shop, language, proxy):
    worker = warm(shop.start_worker(language, DATABASE_URL=proxy.url))
    yield worker
    worker.kill()


@pytest.fixture(scope="module")
def resumer(shop, language, proxy):
    resumer = shop.start_resumer(language, DATABASE_URL=proxy.url)
    yield resumer
    resumer.kill()
    assert shop.provider.charged_by_resumers == []


@pytest.fixture
def threads():
    with ThreadPoolExecutor(20) as threads:
        yield threads


@pytest.fixture
def victim(shop, language, threads):
    victim = warm(shop.start_worker(language))
    yield victim
    victim.kill()


def state(shop, key):
    return (*shop.counts(key), len(shop.provider.mails[key]), bool(shop.unfinished(key)))


def buy(worker, key, steps=WITH_RECEIPT, runs=1, **options):
    return worker.post(key, steps, runs=runs, **options)


def interrupt(shop, worker, key, point="charged", **options):
    shop.provider.fail(key, point, 504)
    reply = buy(worker, key, **options)
    assert (reply.status_code, "Retry-After" in reply.headers) == (409, True), reply.text


def assert_late_retry_gets_the_result(shop, worker, key):
    reply = worker.retry(key, WITH_RECEIPT, runs=1)
    assert (reply.status_code, reply.json(), state(shop, key)) == (201, shop.effects(key), FINISHED), key


@pytest.mark.parametrize("fault", ["kill", "kill-and-lose-redis", "pause"])
@pytest.mark.parametrize("role", POINTS)
def test_stopped_at_every_point(shop, worker, resumer, victim, threads, key, role, fault):
    keys = {point: f"{point}-{key}" for point in POINTS[role]}
    if role == "resumer":
        list(threads.map(lambda key: interrupt(shop, worker, key), keys.values()))
    holds = [shop.provider.hold(keys[point], point) for point in keys if point != "intended"]
    shop.db.execute("SELECT pg_advisory_lock(hashtext(%s))", ["confirm " + keys["intended"]])
    shop.make_due(*keys.values())
    stopped = [
        threads.submit(buy, victim, key) if role == "caller" else threads.submit(victim.resume) for key in keys.values()
    ]
    until(lambda: [hold.reached.is_set() for hold in holds], all)
    until(lambda: shop.column("SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"))

    victim.process.send_signal(signal.SIGSTOP if fault == "pause" else signal.SIGKILL)
    assert state(shop, keys["recorded"]) == CHARGED, "the control"
    if fault == "kill-and-lose-redis":
        shop.lose_redis()
    elif fault == "pause":
        if role == "caller":
            # This waits for the lease to expire. A late renewal could otherwise restore it, and allow the charge.
            shop.forget(keys["intended"])
        shop.resume(resumer, *keys.values())
        assert [state(shop, keys[point]) for point in ("recorded", "written")] == [FINISHED, CHARGED]
        victim.process.send_signal(signal.SIGCONT)
    shop.db.execute("SELECT pg_advisory_unlock_all()")
    for hold in holds:
        hold.release(None if fault == "pause" else 500)
    for request in stopped:
        request.result()

    # Only a crash between an intent and its call needs an operator.
    expected = dict.fromkeys(keys, FINISHED)
    if role == "caller":
        expected |= {"claimed": NOTHING, "intended": NOTHING}
    if fault != "pause":
        expected["mailing"] = UNSENT_RECEIPT
        expected |= (
            {"intended": UNSENT_RECEIPT} if role == "resumer" else dict.fromkeys(["intended", "sending"], UNSENT_CHARGE)
        )

    def resume():
        shop.resume(resumer, *keys.values())
        return {point: state(shop, key) for point, key in keys.items()}

    until(resume, lambda states: states == expected)
    assert resume() == expected
    stored = shop.column("SELECT step->>'key' FROM claimlock_resumables WHERE step->>'key' LIKE %s", "%" + key)
    assert set(stored) == shop.unfinished(*keys.values())
    finished = [key for point, key in keys.items() if expected[point] == FINISHED]
    list(threads.map(lambda key: assert_late_retry_gets_the_result(shop, worker, key), finished))


@pytest.mark.parametrize("options", [{}, {"catch": 1}], ids=["raised", "caught"])
@pytest.mark.parametrize("point", ["charged", "recorded", "written", "committed", "mailed", "returned"])
def test_error_after_the_first_step(shop, worker, resumer, key, point, options):
    interrupt(shop, worker, key, point, **options)
    assert shop.resume(resumer, key) == ONE_FINISHED
    assert state(shop, key) == FINISHED
    assert_late_retry_gets_the_result(shop, worker, key)


@pytest.mark.parametrize(("point", "status"), [("claimed", 500), ("sending", 412)])
def test_error_before_any_effect(shop, worker, key, point, status):
    shop.provider.fail(key, point, status)
    assert buy(worker, key, catch=1).status_code == 402
    assert shop.column("SELECT id FROM claimlock_resumables WHERE step->>'key' = %s", key) == []


@pytest.mark.parametrize("then", ["", ",mail:receipt"], ids=["returns", "continues"])
@pytest.mark.parametrize(
    ("steps", "failure", "after_resuming"),
    [
        ("call:charge,undo:order", None, ONE_FAILED),
        ("call:charge,ignore:once:order", "written", ONE_FINISHED),
        ("ignore:call:charge,once:order", "charged", ONE_FINISHED),
    ],
)
def test_no_false_success(shop, worker, resumer, key, steps, failure, after_resuming, then):
    shop.provider.fail(key, failure, 500)
    assert (buy(worker, key, steps + then).status_code, state(shop, key)) == (409, CHARGED)
    assert shop.resume(resumer, key) == after_resuming
    assert state(shop, key) == ((1, 1, int(bool(then)), False) if failure else CHARGED)


def test_bare_steps_may_be_rolled_back(shop, worker, key):
    """Released programs may do this on purpose. It is also the control for the test above."""
    assert (worker.post(key, "call:charge,undo:order").status_code, shop.counts(key)) == (201, (1, 0))


def test_retried_transaction(shop, worker, key):
    shop.provider.fail(key, "written", 500)
    assert buy(worker, key, "call:charge,ignore:once:order,once:order").json() == shop.effects(key)
    assert buy(worker, key + "2", "call:charge,undo:order,once:order").status_code == 201
    assert shop.counts(key) == shop.counts(key + "2") == (1, 1)


@pytest.mark.parametrize("point", ["claimed", "charged", "committed", None])
def test_second_run(shop, worker, key, point):
    """It is allowed after a failure. After a result, it would be a second checkout that silently does nothing."""
    shop.provider.fail(key, point, 500)
    assert (buy(worker, key, runs=2).status_code, state(shop, key)) == (201 if point else 500, FINISHED)


def test_first_input_and_request_win(shop, worker, key):
    interrupt(shop, worker, key, "claimed-again", steps="call:charge,send:claimed-again,once:order,mail:receipt")
    shop.lose_redis()
    until(lambda: buy(worker, key, body='{"cents": 1}'), lambda reply: reply.status_code == 422)
    reply = worker.retry(key, "call:other-charge", runs=1)
    assert (reply.json(), state(shop, key)) == (shop.effects(key), FINISHED)


@pytest.mark.parametrize("input", ['{"steps": "call:payment,once:order"}', '{"steps": "send:declined"}', "[7]"])
def test_incompatible_deployment(shop, worker, resumer, key, input):
    """The changed input stands for code that renames a step, skips it, or cannot read the input."""
    other = "other-" + key
    for each in (key, other):
        interrupt(shop, worker, each)
    change = "UPDATE claimlock_resumables SET input = %s WHERE step->>'key' = %s"
    shop.db.execute(change, [input, key])
    assert shop.resume(resumer, key, other) == {"finished": 1, "failed": 1}
    assert not buy(worker, key).is_success
    assert (state(shop, key), state(shop, other)) == (CHARGED, FINISHED)


def test_operator_ends_a_running_function(shop, worker, threads, key):
    hold = shop.provider.hold(key, "recorded")
    reply = threads.submit(buy, worker, key)
    until(hold.reached.is_set)
    settle = """SELECT claimlock_settle(id, '[{"refunded": true}]') FROM claimlock_unfinished WHERE key = %s"""
    assert shop.column(settle, key) == [{"charge": shop.provider.charges[key][0]}]
    hold.release()
    assert (reply.result().json(), state(shop, key)) == ([{"refunded": True}], (1, 0, 0, False))


@pytest.mark.parametrize("role", POINTS)
@pytest.mark.parametrize("lost", ["reply", "commit"])
def test_lost_reply(shop, worker, resumer, proxy, key, role, lost):
    """A live process leaves nothing for an operator."""
    statements = ["intend", "confirm", "record", "begin", "finish", "close"] + ["open", "fail"] * (role == "caller")
    keys = {statement: f"{statement}-{key}" for statement in statements}
    for statement, key in keys.items():
        if role == "resumer":
            # The order comes first, so that the resumer's first call is one that it sends.
            interrupt(shop, worker, key, "recorded", steps="once:stock,send:recorded,mail:receipt,once:order")
        elif statement == "fail":
            shop.provider.fail(key, "recorded", 500)
        proxy.faults[f"{statement} {key}"] = lost
        if role == "caller":
            buy(worker, key)

    def resume():
        shop.resume(resumer, *keys.values())
        return shop.unfinished(*keys.values())

    until(resume, lambda unfinished: not unfinished)
    assert proxy.faults == {}
    for statement, key in keys.items():
        if role == "resumer":
            assert state(shop, key) == (0, 2, 1, False), statement
        else:
            assert state(shop, key) in (
                [NOTHING, FINISHED] if statement in ("open", "intend", "confirm") else [FINISHED]
            )
