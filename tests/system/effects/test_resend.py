"""`resend_within` in each client, against a provider that honours keys."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from shop import SERVICES, WITH_RECEIPT
from support import until

RESEND = {"RESEND_WITHIN_MS": "43200000"}
NO_EFFECT = 412


@pytest.fixture(scope="module", params=SERVICES)
def language(request):
    return request.param


@pytest.fixture(scope="module")
def worker(shop, language):
    shop.provider.honours_keys = True
    worker = shop.start_worker(language, **RESEND)
    assert worker.retry("warm-up").status_code == 201
    yield worker
    worker.kill()


@pytest.fixture(scope="module")
def resumer(shop, language):
    resumer = shop.start_resumer(language, **RESEND)
    yield resumer
    resumer.kill()


def interrupt(shop, worker, key, point, status=504, **options):
    shop.provider.fail(key, point, status)
    visits = shop.provider.visits[key].count(point)
    reply = until(
        lambda: worker.post(key, WITH_RECEIPT, **options), lambda _: shop.provider.visits[key].count(point) > visits
    )
    assert (reply.status_code, shop.is_pending(key)) == (409, True), reply.text


def assert_retry_finishes(shop, worker, key, **options):
    reply = worker.retry(key, WITH_RECEIPT, **options)
    assert (reply.status_code, reply.json(), len(shop.effects(key))) == (201, shop.effects(key), 3)


@pytest.mark.parametrize("options", [{}, {"runs": 1}], ids=["bare", "function"])
def test_retry_resends(shop, worker, key, options):
    interrupt(shop, worker, key, "sending", **options)
    assert_retry_finishes(shop, worker, key, **options)


@pytest.mark.parametrize(("point", "effects"), [("sending", 0), ("mailing", 3)], ids=["first", "later"])
def test_resumer_resends_only_a_later_call(shop, worker, resumer, key, point, effects):
    interrupt(shop, worker, key, point, runs=1)
    shop.resume(resumer, key)
    assert (len(shop.effects(key)), shop.is_pending(key)) == (effects, not effects)


def test_rejected_resend_stays_pending(shop, worker, resumer, key):
    interrupt(shop, worker, key, "charged", runs=1)
    shop.provider.fail(key, "find", 404)
    interrupt(shop, worker, key, "sending", NO_EFFECT, runs=1)
    shop.resume(resumer, key)
    assert len(shop.effects(key)) == 3


@pytest.mark.parametrize(("honours_keys", "charges"), [(True, 1), (False, 2)], ids=["honoured", "control"])
def test_first_try_arrives_after_the_resend(shop, worker, key, monkeypatch, honours_keys, charges):
    monkeypatch.setattr(shop.provider, "honours_keys", honours_keys)
    hold = shop.provider.hold(key, "sending")
    with ThreadPoolExecutor() as threads:
        first = threads.submit(worker.post, key, WITH_RECEIPT)
        try:
            until(hold.reached.is_set)
            shop.lose_redis()
            assert_retry_finishes(shop, worker, key)
        finally:
            hold.release()
        first.result()
    assert shop.counts(key) == (charges, 1)
