"""Bare steps move into a resumable function, while old and new workers finish each other's requests.

With CHECKOUT_ROOT, the old workers are that release's.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from shop import SERVICES, SOURCE
from support import ROOT, until

POINTS = ["claimed", "charged", "recorded", "written", "finished", "committed"]


def start_new_worker(shop):
    command = [sys.executable, ROOT / "clients/python/conformance/checkout.py"]
    return shop.start_worker("python", command, PYTHONPATH=str(ROOT / "clients/python/src"))


@pytest.mark.parametrize("language", ["python"] if SOURCE == ROOT else SERVICES)
@pytest.mark.parametrize("killed", ["old", "new"])
def test_retry_reaches_the_other_version(shop, key, language, killed):
    old, new = (shop.start_worker(language), {}), (start_new_worker(shop), {"runs": 1})
    (first, first_options), (second, second_options) = (old, new) if killed == "old" else (new, old)
    assert first.retry("warm-up").status_code == 201
    resumer = start_new_worker(shop)
    keys = [f"{point}-{key}" for point in POINTS]
    holds = list(map(shop.provider.hold, keys, POINTS, strict=True))
    with ThreadPoolExecutor(len(keys)) as threads:
        for key in keys:
            threads.submit(first.post, key, **first_options)
        try:
            until(lambda: [hold.reached.is_set() for hold in holds], all)
        finally:
            first.kill()
        for hold in holds:
            hold.release(500)
        replies = list(threads.map(lambda key: second.retry(key, **second_options).json(), keys))
    shop.resume(resumer, *keys)
    assert [shop.counts(key) for key in keys] == [(1, 1)] * len(keys)
    assert (replies, shop.unfinished(*keys)) == ([shop.effects(key) for key in keys], set())
