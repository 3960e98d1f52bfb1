"""Runs the lock examples of the migration guide."""

import json
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from celery import Celery
from support import ROOT, code_blocks, free_port, until

from claimlock import CallFailed, InFlight, LeaseLost, LockHeld, Loss, LossReason
from claimlock.celery import idempotent_task
from claimlock.testing import Proxy

EXAMPLES = "\n".join(code_blocks("guides/migrate-from-redis-code.md", "python"))
APPLICATION = ["fetch", "save", "tick", "send_digest", "enqueue", "export", "find_export", "reserve", "rebuild_cache"]
SHORT_LEASE = ("lease=60", "lease=1")
RENEWED = (", renew=False", "")
CRASHING_WORKER = """
import json, os, psycopg, signal, sys

def export(account=None, reference=""):
    print(reference, flush=True)
    os.kill(os.getpid(), signal.SIGKILL)

db, find_export = psycopg.connect(sys.argv[1], autocommit=True), print
print("ready", flush=True)
run_export(json.load(sys.stdin))
"""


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


def request_export(web):
    """Returns the message."""
    assert [web.request_export(7), web.request_export(7)] == ["started", "already running"]
    web.client.close()
    return web.enqueue.call_args.args[0]


def deliver(worker, message):
    """Redelivers the message for as long as another attempt's claim or lock is held."""

    def attempt():
        with suppress(InFlight, LockHeld):
            return worker.run_export(message)

    return until(attempt)


def test_duplicate_message_neither_exports_nor_releases(load):
    message, worker, duplicate = request_export(load()), load(), load()

    def export(account, reference):
        with pytest.raises(InFlight):
            duplicate.run_export(message)
        assert duplicate.request_export(account) == "already running"
        return "exported"

    worker.export.side_effect = export
    assert worker.run_export(message) == duplicate.run_export(message) == "exported"
    assert (worker.export.call_count, duplicate.export.call_count) == (1, 0)
    assert worker.request_export(7) == "started"


def test_ticket_expired_in_the_queue(load):
    web, worker = load(("lease=50", "lease=1"), ("lock_delay=5", "lock_delay=0")), load()
    web.request_export(7)
    [message] = web.enqueue.call_args.args
    with worker.client.lock("export:7", wait=30), pytest.raises(LockHeld):
        worker.run_export(message)
    worker.export.side_effect = lambda account, _: web.request_export(account)
    assert worker.run_export(message) == "already running"
    worker.export.assert_called_once()


@pytest.mark.parametrize("has_sent", [False, True], ids=["before the call", "after the call"])
def test_worker_crashed_after_adopting(load, database_url, has_sent):
    web, worker = load(("lease=50", "lease=6"), ("lock_delay=5", "lock_delay=1")), load()
    source = EXAMPLES.replace('scope="exports"', 'scope="exports", lease=3')
    if not has_sent:
        source = source.replace("return claim.call_once(", "return export() and claim.call_once(")
    command = [sys.executable, "-c", source + CRASHING_WORKER, database_url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as crashing:
        crashing.stdout.readline()
        message = request_export(web)
        reference = crashing.communicate(json.dumps(message))[0].strip()
    assert crashing.returncode == -signal.SIGKILL
    with pytest.raises(LeaseLost) as lost:
        worker.client.adopt_lock(message["ticket"])
    assert lost.value.loss.reason is LossReason.ADOPTED

    worker.export.return_value, worker.find_export.side_effect = "exported", {reference: "found"}.get
    assert deliver(worker, message) == ("found" if has_sent else "exported")
    assert worker.export.call_count == int(not has_sent)


@pytest.mark.parametrize("fault", ["cut", "hold_replies"])
def test_outage_during_adoption(load, shop, fault):
    message = request_export(load())
    with Proxy(shop.server.grpc_addr) as proxy:
        worker = load(("client = Claimlock()", "client = Claimlock(call_timeout=2)"), endpoint=proxy.endpoint)
        worker.export.return_value, adopt_lock = "exported", worker.client.adopt_lock

        def adopt_in_outage(ticket, **options):
            getattr(proxy, fault)()
            try:
                return adopt_lock(ticket, **options)
            finally:
                proxy.pass_on()

        with patch.object(worker.client, "adopt_lock", adopt_in_outage), pytest.raises(CallFailed):
            worker.run_export(message)
        assert worker.request_export(7) == "already running"
        assert deliver(worker, message) == "exported"
    worker.export.assert_called_once()


def test_celery_options_retry_a_failed_adoption(load):
    page = (ROOT / "clients/python/docs/tasks.md").read_text()
    options = eval("dict({})".format(*re.findall(r"`(acks_late=True, .*?)`", page)))
    worker, errors = load(), [LockHeld("held"), LeaseLost("lost", loss=Loss(LossReason.ADOPTED, ""))] * 3

    @Celery(set_as_current=False).task(shared=False, **options)
    @idempotent_task(scope="exports", on_lease_over="take_over", client=worker.client)
    def task():
        if errors:
            raise errors.pop()
        return "exported"

    assert task.apply().get() == "exported"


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
