"""The console's actions on claims and locks, in Chromium, and their counterparts in the CLI."""

import json
import os
import subprocess
from base64 import b64decode
from pathlib import Path

import pytest
from browser import PHONE, Console, click, see
from playwright.sync_api import expect
from support import run, until

from claimlock import Claimlock, Request, Uncertain
from claimlock.testing import find_binary

HOUR = "3600s"


@pytest.fixture(scope="module")
def console():
    with Console() as console:
        console.start()
        console.page.set_viewport_size(PHONE)
        yield console


def begin(console, path, action, reason="outage 7"):
    """Opens an action's form for everything on a page."""
    page = console.page
    page.goto(console.home + path)
    if page.get_by_text("Select all").count():
        page.get_by_text("Select all").click()
    click(page, action)
    page.get_by_label("Reason").fill(reason)
    return page


def run_equivalent_command(page, directory):
    click(page, "Show the CLI command")
    see(page, "Equivalent CLI command", "command")
    expect(page.locator("pre")).to_be_in_viewport()
    path = f"{Path(find_binary()).absolute().parent}:{os.environ['PATH']}"
    run("sh", "-c", page.locator("pre").text_content(), cwd=directory, env={"PATH": path})
    assert not list(directory.iterdir()), "typed text was executed"


def test_the_retry_of_a_function_gets_its_value(console):
    def charge(key):
        request = Request(key, operation="charge", on_lease_over="mark_uncertain")
        return client.idempotent(request, lambda _: 1 / 0).value

    with Claimlock(console.server.endpoint) as client:
        for key in ["fn-console", "fn-cli", "fn-many-1", "fn-many-2"]:
            for error in [ZeroDivisionError, Uncertain]:
                with pytest.raises(error):
                    charge(key)

        page = begin(console, "claim?name=fn-console", "Complete")
        for label in ["HTTP status", "Content type"]:
            expect(page.get_by_label(label)).to_be_hidden()
        for typed, text in [("", "not JSON"), ("{'id': 7}", "not JSON"), ('{"id": 7}', "Applied to 1 of 1")]:
            page.get_by_label("Value, as JSON").fill(typed)
            see(page, "Reason", "complete-value")
            click(page, "Confirm")
            see(page, text)
        resolve = ["claims", "resolve", "fn-cli", "--complete", "--yes", "--reason=r", "--value"]
        assert [console.cli(*resolve, value).wait(30) for value in ["{'id': 7}", '{"id": 7}']] == [2, 0]
        click(begin(console, "claims?prefix=fn-many", "Complete"), "Confirm")
        see(page, "Applied to 2 of 2")
        assert list(map(charge, ["fn-console", "fn-cli", "fn-many-1"])) == [{"id": 7}, {"id": 7}, None]

    # The form that the conformance suite replays through every client.
    stored = console.call("Claim", key="fn-console", operation="charge")["replay"]["response"]
    assert stored == {
        "headers": [{"name": "content-type", "value": "YXBwbGljYXRpb24vanNvbg=="}],
        "body": "eyJpZCI6IDd9",
    }


def test_the_command_has_what_was_typed(console, tmp_path):
    body, reason = "\n-n 100% '$(touch hit)' `touch hit` \\n \\c é\t\u202e1\n", 'it\'s $(touch hit); "paid"'
    console.uncertain("http", operation="POST /charges")
    page = begin(console, "claim?name=http", "Complete", reason)
    page.get_by_label("HTTP status").fill("201")
    page.get_by_label("Response body").fill(body)
    click(page, "Confirm")
    see(page, "not JSON", "complete-http")
    page.get_by_label("Content type").fill("text/plain")
    run_equivalent_command(page, tmp_path)
    stored = console.call("Claim", key="http", operation="POST /charges")["replay"]["response"]
    assert (stored["status"], b64decode(stored["body"]).decode()) == (201, body)
    until(lambda: "it's $(touch hit); " in console.server.log)


def test_end_only_the_displayed_grant(console, tmp_path):
    tokens = {key: console.call("Claim", key=key, lease=HOUR)["claimed"] for key in ["hung", "hung-moved", "by-cli"]}
    page = begin(console, "claims?state=In+flight&prefix=hung", "End", " ")
    console.call(
        "Abandon", key="hung-moved", claimToken=tokens["hung-moved"]["claimToken"], effect="ABANDON_EFFECT_NONE"
    )
    assert "claimed" in console.call("Claim", key="hung-moved", lease=HOUR)
    see(page, "If you end it", "end")
    click(page, "Confirm")
    see(page, "enter a reason")
    expect(page.get_by_role("row", name="hung-moved")).to_contain_text("Skipped")
    page.go_back()
    page.get_by_label("Reason").fill("hangs")
    click(page, "Confirm")
    see(page, "Applied to 1 of 1")
    run_equivalent_command(begin(console, "claim?name=by-cli", "End"), tmp_path)
    assert [console.claim(key).get("endedByOperator", False) for key in tokens] == [True, False, True]

    page.goto(console.home + "claim?name=hung")
    see(page, "ended by operator", "ended")
    expect(page.get_by_role("button", name="End")).to_have_count(0)


def test_release_a_minimum_hold(console, tmp_path):
    def throttle():
        granted = console.call("AcquireLock", resource="throttle", holdAtLeast=HOUR)["acquired"]
        console.call("ReleaseLock", resource="throttle", lockToken=granted["lockToken"])

    throttle()
    run_equivalent_command(begin(console, "lock?name=throttle", "Force-release"), tmp_path)
    throttle()
    click(console.page, "Confirm")
    see(console.page, "has been granted again")
    assert "held" in console.call("AcquireLock", resource="throttle")
    click(begin(console, "lock?name=throttle", "Force-release"), "Confirm")
    see(console.page, "Applied to 1 of 1", "minimum-hold")
    throttle()


def test_release_many_shared_holders(console):
    def share(holder):
        console.call("AcquireLock", resource="shared", mode="LOCK_MODE_SHARED", lease=HOUR, holder=holder)

    for number in range(120):
        share(f"reader {number}")
    page = begin(console, "lock?name=shared&paused=1", "Force-release")
    share("later")
    click(page, "Confirm")
    see(page, "Applied to 120 of 120")
    assert console.holders("shared") == ["later"]


@pytest.mark.parametrize("tool", ["console", "cli"])
@pytest.mark.parametrize(
    ("action", "command", "is_repeatable"),
    [
        ("Forget", "claims resolve {} --forget --yes", False),
        ("Complete", "claims resolve {} --complete --value null --yes", False),
        ("Forget", "claims resolve --from - --forget --yes", False),
        ("End", "claims end {} --yes", True),
        ("Force-release", "locks release {} --yes", False),
    ],
    ids=["forget", "complete", "many", "end", "release"],
)
def test_a_lost_reply_is_applied_or_unknown(console, request, tool, action, command, is_repeatable):
    """The other tests are the control: without the fault, these actions report that they were applied."""
    name = request.node.callspec.id
    names = [f"{name}-{number}" for number in range(4 if "--from" in command else 1)]
    for each in names:
        if action == "Force-release":
            console.call("AcquireLock", resource=each, lease=HOUR)
        else:
            console.uncertain(each, 3600 if action == "End" else 0.001)

    def is_applied():
        if action == "Force-release":
            return "acquired" in console.call("AcquireLock", resource=names[0], lease=HOUR, holder="next")
        claims = map(console.claim, names)
        return all(it.get("endedByOperator") or it.get("state") in (None, "CLAIM_STATE_COMPLETED") for it in claims)

    if tool == "console":
        paths = {"End": "claims?state=In+flight&", "Force-release": "locks?paused=1&"}
        page = begin(console, f"{paths.get(action, 'claims?')}prefix={name}", action, "lose this")
        if action == "Complete":
            page.get_by_label("Value, as JSON").fill("null")
        with console.proxy.losing_reply(b"lose this", is_applied):
            click(page, "Confirm")
        see(page, "Applied to 1 of 1" if is_repeatable else f"unknown for {len(names)} of {len(names)}", name)
        expect(page.locator("main")).not_to_contain_text("Applied to 0")
    else:
        listed = console.cli("claims", "ls", "--state=uncertain", "--prefix", name, "-o", "json").stdout.read()
        with console.proxy.losing_reply(b"lose this", is_applied):
            words = [*command.format(names[0]).split(), "--reason=lose this", "-o", "json"]
            process = console.cli(*words, stdin=subprocess.PIPE, stderr=subprocess.PIPE)
            output, errors = process.communicate(listed, 60)
        assert (process.returncode, "may have been applied" in errors) == ((0, False) if is_repeatable else (69, True))
        if "--from" in command:
            assert [json.loads(line)["result"] for line in output.splitlines()] == ["unknown"] * 4
    if action == "Force-release":
        assert console.holders(names[0]) == ["next"]
