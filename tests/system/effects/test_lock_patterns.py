"""Runs the lock examples of the migration guide."""

import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from support import code_blocks, free_port, until

EXAMPLES = "\n".join(code_blocks("guides/migrate-from-redis-code.md", "python"))
APPLICATION = ["tick", "reserve", "rebuild_cache"]


@pytest.fixture
def load(shop, key, monkeypatch):
    """Loads the examples, as another process would, and returns their names."""
    monkeypatch.setenv("CLAIMLOCK_TENANT", key)
    loaded = []

    def load(endpoint=shop.server.endpoint):
        monkeypatch.setenv("CLAIMLOCK_ENDPOINT", endpoint)
        names = {name: Mock() for name in APPLICATION} | {"db": shop.db}
        exec(EXAMPLES, names)
        loaded.append(SimpleNamespace(**names))
        return loaded[-1]

    yield load
    for app in loaded:
        app.client.close()
        app.impatient_client.close()


def test_standby_takes_over_only_without_progress(load, caplog):
    active, standby, has_hung, took_over = load(), load(), Event(), Event()
    started = time.monotonic()

    def tick(lock):
        time.sleep(0.1)
        if time.monotonic() > started + 4:
            has_hung.set()
            assert took_over.wait(30)
            active.tick.side_effect = StopIteration

    active.tick.side_effect, standby.tick.side_effect = tick, StopIteration
    with ThreadPoolExecutor() as pool:
        running = pool.submit(active.run_scheduler, 2)
        until(lambda: active.tick.called)
        with pytest.raises(StopIteration):
            standby.run_scheduler()
        assert has_hung.is_set()
        took_over.set()
        assert isinstance(running.exception(), StopIteration)
    assert "standing by: the lock on 'scheduler' was lost" in caplog.text


@pytest.mark.parametrize("items", [[], ["a", "a"], ["thé", *range(64)]], ids=["empty", "repeated", "large"])
def test_cart(load, shop, key, items):
    app = load()
    app.reserve_cart(items)
    app.reserve.assert_called_once()
    assert len(shop.column("SELECT resource FROM claimlock_fences WHERE tenant = %s", key)) == len(set(items))


def test_failing_open(load):
    app, other, cut_off = load(), load(), load(endpoint=f"http://127.0.0.1:{free_port()}")
    app.rebuild_cache.side_effect = lambda: (other.refresh_cache(), cut_off.refresh_cache())
    app.refresh_cache()
    assert [each.rebuild_cache.call_count for each in (app, other, cut_off)] == [1, 0, 1]
