"""Runs the lock examples of the migration guide."""

import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from support import code_blocks, free_port, until

from claimlock import InFlight, LeaseLost, LockHeld, NoEffect, Uncertain

EXAMPLES = "\n".join(code_blocks("guides/migrate-from-redis-code.md", "python"))
APPLICATION = ["fetch", "save", "tick", "send_digest", "enqueue", "export", "reserve", "rebuild_cache"]
SHORT_LEASE = ("lease=60", "lease=1")
RENEWED = (", renew=False", "")


@pytest.fixture
def load(shop, key, monkeypatch):
    """Loads the examples with these replacements, as another process would, and returns their names."""
    monkeypatch.setenv("CLAIMLOCK_TENANT", key)
    loaded = []

    def load(*replacements, endpoint=shop.server.endpoint):
        monkeypatch.setenv("CLAIMLOCK_ENDPOINT", endpoint)
        source, names = EXAMPLES, {name: Mock() for name in APPLICATION} | {"db": shop.db}
        for old, new in replacements:
            source = source.replace(old, new)
        exec(source, names)
        loaded.append(SimpleNamespace(**names))
        return loaded[-1]

    yield load
    for app in loaded:
        app.client.close()
        app.impatient_client.close()


def test_expiry_frees_hung_holder(load):
    hung, successor = load(SHORT_LEASE), load()

    def hang(feed):
        successor.client.lock(f"sync:{feed}", wait=10).release()
        successor.sync_feed(feed)

    hung.fetch.side_effect = hang
    with pytest.raises(LeaseLost):
        hung.sync_feed("news")
    assert (hung.save.call_count, successor.save.call_count) == (0, 1)

    control = load(("lease=60", "lease=3"), RENEWED)
    control.fetch.side_effect = lambda feed: successor.client.lock(f"sync:{feed}", wait=4)
    with pytest.raises(LockHeld):
        control.sync_feed("news")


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


@pytest.mark.parametrize("user", ["Zoë", "https://example.com/" + "a" * 300], ids=["text", "long"])
def test_throttle(load, user):
    for first_run in (True, False):
        app = load()
        for _ in range(5):
            app.maybe_send_digest(user)
        app.client.close()
        assert app.send_digest.call_count == int(first_run)


@pytest.mark.parametrize("is_claimed", [True, False], ids=["recipe", "control"])
def test_duplicate_message_neither_adopts_nor_releases(load, is_claimed):
    web, worker, duplicate = load(), load(), load() if is_claimed else load(('scope="exports"', 'scope="other"'))
    assert [web.request_export(7), web.request_export(7)] == ["started", "already running"]
    web.client.close()
    [message] = web.enqueue.call_args.args

    def export(account, lock):
        if is_claimed:
            with pytest.raises(InFlight):
                duplicate.run_export(message)
        else:
            duplicate.run_export(message)
        lock.renew()

    worker.export.side_effect = export
    if is_claimed:
        assert worker.run_export(message) == duplicate.run_export(message) == "exported"
    else:
        with pytest.raises(LeaseLost):
            worker.run_export(message)
    assert duplicate.export.called != is_claimed
    assert worker.request_export(7) == "started"


def test_worker_failures(load, monkeypatch):
    app, short = load(), load(SHORT_LEASE)
    short.request_export(1)
    app.client.lock("export:1", wait=10).release()
    assert app.run_export(*short.enqueue.call_args.args) == "expired in the queue"

    app.request_export(2)
    [message] = app.enqueue.call_args.args
    cut_off = load(endpoint=f"http://127.0.0.1:{free_port()}")
    with monkeypatch.context() as patch:
        patch.setattr(app.client, "adopt_lock", cut_off.impatient_client.adopt_lock)
        with pytest.raises(NoEffect):
            app.run_export(message)
    app.export.side_effect = TimeoutError
    for error in (TimeoutError, Uncertain):
        with pytest.raises(error):
            app.run_export(message)
    app.export.assert_called_once()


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
