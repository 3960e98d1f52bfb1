"""The rules that every client implements, through one middleware for each language."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from shop import LEASE, SERVICES
from support import until

from claimlock.testing import start_claimlock

POINTS = ["claimed", "intended", "sending", "charged", "recorded", "begun", "written", "finished", "committed"]
catching = pytest.mark.parametrize("options", [{}, {"catch": 1}], ids=["raised", "caught"])


@pytest.fixture(scope="module", params=SERVICES)
def language(request):
    return request.param


@pytest.fixture(scope="module")
def worker(shop, language):
    worker = shop.start_worker(language)
    assert worker.retry("warm-up").status_code == 201
    yield worker
    worker.kill()


@pytest.fixture
def threads():
    with ThreadPoolExecutor(2 * len(POINTS)) as threads:
        yield threads


@pytest.fixture
def victim(shop, language, threads):
    worker = shop.start_worker(language)
    assert worker.retry("warm-up").status_code == 201
    yield worker
    worker.kill()


def assert_in_flight(reply):
    assert reply.status_code == 409, reply.text
    assert reply.json()["type"].endswith("in-flight")
    assert "Retry-After" in reply.headers


def assert_paid_once(shop, key, reply):
    assert (reply.status_code, shop.counts(key)) == (201, (1, 1)), f"{key}: {reply.text}"
    assert reply.json() == shop.effects(key)


@pytest.mark.parametrize("fault", ["kill", "kill-and-lose-redis", "kill-and-forget", "pause"])
def test_stopped_at_every_point(shop, worker, victim, threads, key, fault):
    keys = {point: f"{point}-{key}" for point in POINTS}
    holds = [shop.provider.hold(keys[point], point) for point in POINTS if point != "intended"]
    shop.db.execute("SELECT pg_advisory_lock(hashtext(%s))", [keys["intended"]])
    first = {key: threads.submit(victim.post, key) for key in keys.values()}

    def reached():
        # A machine that stalls for a whole lease ends a request with 409, before its next step.
        early = {key: request.result() for key, request in first.items() if request.done()}
        assert not early, f"these requests ended before their points: {early}"
        return [hold.reached.is_set() for hold in holds] + [shop.is_pending(keys["intended"])]

    until(reached, all)

    victim.process.send_signal(signal.SIGSTOP if fault == "pause" else signal.SIGKILL)
    if fault == "kill-and-lose-redis":
        shop.lose_redis()
    elif fault == "kill-and-forget":
        list(threads.map(shop.forget, keys.values()))

    def take_over(key):
        until(lambda: worker.post(key), lambda _: shop.provider.visits[key].count("claimed") > 1)

    list(threads.map(take_over, keys.values()))
    victim.process.send_signal(signal.SIGCONT)
    shop.db.execute("SELECT pg_advisory_unlock_all()")
    for hold in holds:
        hold.release(None if fault == "pause" else 500)

    for point, key in keys.items():
        late, options = first[key].result(), {}
        if fault != "pause" and point in ("intended", "sending"):
            assert_in_flight(worker.post(key))
            assert (shop.is_pending(key), shop.counts(key)) == (True, (0, 0))
            options = {"rerun_after": LEASE * 1000}
        assert_paid_once(shop, key, worker.retry(key, **options))
        if late and late.is_success:
            assert_paid_once(shop, key, late)


def test_stale_holder_cannot_write(shop, worker, victim, threads, key):
    steps = {"once": "send:locked,once:order", "call": "send:locked,call:charge", "fence": f"fence:{key}"}
    holds = [shop.provider.hold(key + name, "locked") for name in steps]
    first = [threads.submit(victim.post, key + name, steps[name]) for name in steps]
    until(lambda: [hold.reached.is_set() for hold in holds], all)
    victim.process.send_signal(signal.SIGSTOP)
    for name in ("once", "call"):
        assert worker.retry(key + name, "send:declined", status=402).status_code == 402
    until(lambda: worker.post(key, steps["fence"]), lambda reply: reply.is_success)
    victim.process.send_signal(signal.SIGCONT)
    for hold in holds:
        hold.release()

    assert [reply.result().is_success for reply in first] == [False] * 3
    assert [shop.counts(key + name) for name in steps] == [(0, 0)] * 3
    assert shop.counts(key) == (0, 1)
    assert not shop.is_pending(key + "call")


def test_fence_rejects_a_lower_token(shop, worker, key):
    shop.db.execute("INSERT INTO claimlock_fences VALUES ('default', %s, 2 ^ 53)", [key])
    assert not worker.post(key, f"fence:{key}").is_success
    assert shop.counts(key) == (0, 0)


def test_stored_values_never_change(shop, worker):
    shop.db.execute("DELETE FROM claimlock_effects WHERE key = 'order-1'")
    reference, charge = worker.post("order-1", "reference:charge,call:charge").json()
    shop.forget("order-1")
    assert reference == charge["reference"] == "227b902609ace252eb611271eaecfd21"
    assert shop.column("SELECT unnest(ARRAY[claim, request]) FROM claimlock_effects WHERE id = %s", reference) == [
        "26ae337456709044d43b1dabcc79553b3a141769232632e020ba6e01a92a507f",
        "79ec50d36ed338e75bedcd290cf30665c73d89c39d956fdc96f8b790b6a9771d",
    ]


@catching
def test_timeout_after_the_charge(shop, worker, key, options):
    shop.provider.fail(key, "charged", 504)
    assert_in_flight(worker.post(key, **options))
    until(lambda: "hook" in shop.provider.visits[key])
    # A failed lookup proves nothing, even if it had no effect itself, and even if the provider reports late.
    for status in (500, 412, 404):
        shop.provider.fail(key, "find", status)
        assert_in_flight(worker.post(key, **options))
    assert_paid_once(shop, key, worker.post(key))


@catching
def test_blocked_step_stores_no_response(shop, worker, key, options):
    assert worker.post(key, status=503).status_code == 503
    with psycopg.connect(shop.database_url) as other:
        other.execute("SELECT FROM claimlock_effects WHERE key = %s AND name = 'order' FOR UPDATE", [key])
        assert_in_flight(worker.post(key, **options))
    assert_paid_once(shop, key, worker.post(key))


@catching
def test_changed_request(shop, worker, key, options):
    assert_paid_once(shop, key, worker.post(key))
    for steps in ("call:charge", "once:order", "call:refund"):
        shop.forget(key)
        assert worker.post(key, steps, '{"cents": 1}', **options).status_code == 422
        assert_paid_once(shop, key, worker.post(key))


@catching
def test_missing_schema(shop, worker, key, options):
    shop.db.execute("ALTER FUNCTION claimlock_intend RENAME TO missing")
    reply = worker.post(key, **options)
    shop.db.execute("ALTER FUNCTION missing RENAME TO claimlock_intend")
    assert (reply.status_code, shop.counts(key)) == (409 if options else 500, (0, 0))
    assert_paid_once(shop, key, worker.post(key))


@pytest.mark.parametrize(("point", "status"), [("sending", 412), ("written", 412), ("written", 500), ("finished", 500)])
def test_failed_step_runs_again(shop, worker, key, point, status):
    shop.provider.fail(key, point, status)
    assert worker.post(key).is_server_error
    assert not shop.is_pending(key)
    # The failure says nothing about the handler's other work, so the key is not freed.
    assert worker.post(key, "send:other", "{}").status_code == 422
    assert_paid_once(shop, key, worker.post(key))


@pytest.mark.parametrize(("steps", "point"), [("call:charge", "sending"), ("once:order", "written")])
def test_definite_failure_can_be_stored(shop, worker, key, steps, point):
    shop.provider.fail(key, point, 412)
    assert worker.post(key, steps, catch=1).status_code == 402
    assert worker.post(key, steps).status_code == 402
    assert shop.counts(key) == (0, 0)


@pytest.mark.parametrize("steps", ["reference:charge", "call:charge", "once:order"])
def test_later_429_keeps_the_key(worker, key, steps):
    assert worker.post(key, steps, status=429).status_code == 429
    assert worker.post(key, "send:other", "{}").status_code == 422


@pytest.mark.parametrize("steps", ["once:item,once:item", "call:item,call:item", "once:item,call:item"])
def test_repeated_name(shop, worker, key, steps):
    assert [worker.post(key, steps).status_code for _ in range(2)] == [500, 500]
    assert len(shop.effects(key)) == 1


def test_rerun_after_can_duplicate(shop, worker, threads, key):
    """The documented limit: the request reaches the provider later than rerun_after."""
    hold = shop.provider.hold(key, "sending")
    first = threads.submit(worker.post, key)
    until(hold.reached.is_set)
    shop.lose_redis()
    second = worker.retry(key, rerun_after=LEASE * 1000)
    assert_paid_once(shop, key, second)
    hold.release()
    first.result()
    assert shop.counts(key) == (2, 1)


def test_age_is_read_before_the_lookup(shop, worker, threads, key):
    shop.provider.fail(key, "charged", 504)
    assert_in_flight(worker.post(key))
    hold = shop.provider.hold(key, "find")
    retry = threads.submit(worker.post, key, rerun_after=3_600_000)
    until(hold.reached.is_set)
    shop.db.execute("UPDATE claimlock_effects SET at = at - interval '2 hours' WHERE key = %s", [key])
    hold.release(404)
    assert_in_flight(retry.result())
    assert shop.counts(key) == (1, 0)


def test_holder_completes_in_sql(shop, language, threads, key):
    server = shop.enter_context(start_claimlock(flags=["--ledger-url", shop.database_url]))
    worker = shop.start_worker(language, CLAIMLOCK_ENDPOINT=server.endpoint)
    assert worker.retry("warm-up").status_code == 201
    complete = """SELECT claimlock.complete_response(tenant, scope, key, token, 200, body => 'from SQL')
        FROM claimlock.claims WHERE key = %s"""
    # With the delay, a renewal finds the claim completed, and the lease expires by the client's clock.
    for name, delay in {key: 0, key + "-slow": LEASE + 0.5}.items():
        hold = shop.provider.hold(name, "working")
        first = threads.submit(worker.post, name, "send:working,insert:")
        until(hold.reached.is_set)
        shop.db.execute(complete, [name])
        time.sleep(delay)
        hold.release()
        reply = first.result()
        assert (reply.status_code, reply.headers.get("Idempotency-Replayed")) == (201, None), reply.text
        assert worker.post(name).text == "from SQL"
        assert reply.json() == shop.orders(name)
    worker.kill()
