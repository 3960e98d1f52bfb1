"""The in-memory steps of the test kit."""

import asyncio
import itertools
import time
from contextlib import suppress
from decimal import Decimal
from unittest.mock import Mock

import pytest

from . import django_setup  # noqa: F401

# isort: split
import django.db.transaction
import django.test
import tenacity

from claimlock import NOT_FOUND, Resumable, UsageError
from claimlock.testing import rehearse

counter = itertools.count()


def write(steps, name="order", result=1):
    return steps.once(None, name, lambda tx: result)


def call(steps, name="charge", run=lambda reference: 1, recover=lambda reference: 1, **options):
    return steps.call_once(None, name, run=run, recover=recover, **options)


def ignore(steps):
    with suppress(Exception):
        call(steps)


def grow(steps):
    for number in range(next(counter) + 1):
        call(steps, f"item {number}")


MISTAKES = {
    "varying name": (lambda steps: write(steps, f"order {next(counter)}"), None, "same step names"),
    "time in name": (lambda steps: write(steps, f"order {time.time_ns() // 10**6}"), None, "same step names"),
    "optional step": (lambda steps: next(counter) % 2 and write(steps), None, "same step names"),
    "endless steps": (grow, None, "has not finished"),
    "repeated name": (lambda steps: [write(steps), write(steps)], None, "used twice"),
    "input type": (write, Decimal(1), "input cannot be stored"),
    "changed input": (write, {1: 2}, "input cannot be stored"),
    "large input": (write, "é" * 32768, "65538 bytes"),
    "result type": (lambda steps: call(steps, run=lambda _: object()), None, "cannot be stored"),
    "large step result": (lambda steps: len(write(steps, result="x" * 65536)), None, "65538 bytes"),
    "large result": (lambda steps: "x" * 65536, None, "65538 bytes"),
    "lost call": (lambda steps: call(steps, recover=lambda _: NOT_FOUND), None, "did not find"),
    "window as text": (lambda steps: call(steps, resend_within="12h"), None, "resend_within must be seconds"),
    "window in ms": (lambda steps: call(steps, resend_within=43_200_000), None, "365 days"),
    "two options": (lambda steps: call(steps, resend_within=1, rerun_after=1), None, "cannot be combined"),
    "run as recover": (lambda steps: call(steps, run=str, recover=str), None, "is its run function"),
    "ignored error": (ignore, None, "ignored an error of step 'charge'"),
    "step after it": (tenacity.retry(lambda steps: [ignore(steps), write(steps)]), None, "ignored an error"),
    "nested step": (lambda steps: steps.once(None, "outer", lambda _: write(steps)), None, "another was running"),
}


@pytest.mark.parametrize(("function", "input", "message"), MISTAKES.values(), ids=MISTAKES)
def test_mistake(function, input, message, monkeypatch):
    monkeypatch.setattr("claimlock.testing.rehearsal._MAX_RUNS", 20)
    with pytest.raises(UsageError, match=message):
        rehearse(Resumable("checkout", lambda steps, _: function(steps)), input)


@pytest.mark.parametrize("option", ["resend_within", "rerun_after"])
def test_only_a_later_call_is_resent(option):
    send = Mock(return_value=1)

    def function(steps, is_later):
        if is_later:
            write(steps)
        steps.call_once(None, "mail", run=send, recover=lambda _: NOT_FOUND, **{option: 60})

    assert rehearse(Resumable("f", function), True).resumer_calls == ["mail"]
    assert send.call_args_list == [send.call_args] * 2
    with pytest.raises(UsageError, match="did not find"):
        rehearse(Resumable("f", function), False)


@pytest.mark.parametrize(("interrupt", "runs"), [(True, 7), (False, 1)])
def test_async_checkout(interrupt, runs, caplog):
    send, find, outside = Mock(return_value=1), Mock(return_value=1), Mock()

    async def function(steps, input):
        outside(steps)
        await call(steps, "charge", send, find)
        total = await write(steps, result=Decimal(input))
        await call(steps, "receipt", send, find)
        return steps.scope, steps.key, total

    seen = asyncio.run(rehearse(Resumable("checkout", function), "1.5", interrupt=interrupt, key="k", scope="s"))
    assert (seen.result, seen.steps) == (("s", "k", Decimal("1.5")), ["charge", "order", "receipt"])
    assert (seen.resumer_calls, send.call_count, outside.call_count) == (["receipt"], 2, runs)
    assert find.call_args_list == (send.call_args_list if interrupt else [])
    for ended in outside.call_args_list[0], outside.call_args:  # With interruptions, the first run has raised.
        with pytest.raises(UsageError, match="had ended"):
            asyncio.run(write(*ended.args, "late"))
    lost = ("claimlock", 40, "step 'late' did not run and will not be resumed: function rehearsal had returned")
    assert caplog.record_tuples == [lost] * (1 if interrupt else 2)


class TestDjango(django.test.TestCase):
    def test_retried_transaction_of_two_steps(self):
        tx, deadlock = django.db.connection.cursor(), Mock(side_effect=[TimeoutError, 1])
        tx.execute("CREATE TABLE rehearsed (id int)")

        @tenacity.retry
        @django.db.transaction.atomic
        def function(steps, _):
            steps.once(tx, "order", lambda tx: tx.execute("INSERT INTO rehearsed VALUES (1)").rowcount)
            return steps.once(tx, "stock", deadlock)

        assert rehearse(Resumable("checkout", function), None).steps == ["order", "stock"]
        assert tx.execute("SELECT id FROM rehearsed").fetchall() == [(1,)]
