"""The console in Chromium. As a script, this file takes the README's screenshot."""

import os
import shutil
import subprocess
import time
from contextlib import ExitStack, contextmanager

import httpx
from database import Postgres
from playwright.sync_api import expect, sync_playwright
from support import ROOT

from claimlock.testing import find_binary, start_claimlock

HOSTILE = "<img src=x onerror=alert(1)> \"'&amp;#?/../"
TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"


@contextmanager
def console(*flags):
    """Yields a page that shows the console, a function that calls an RPC, and one that starts the CLI."""
    with start_claimlock(flags=flags) as server, sync_playwright() as playwright, ExitStack() as stack:
        endpoint = f"http://{server.grpc_addr}"
        http = stack.enter_context(httpx.Client(trust_env=False, headers={"traceparent": f"00-{TRACE}-{'1' * 16}-01"}))

        def call(method, **request):
            url = f"{endpoint}/claimlock.v1.CoordinationService/{method}"
            return http.post(url, json=request).raise_for_status().json()

        def cli(*words):
            command = [find_binary(), *words, "--endpoint", endpoint]
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            return process

        page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
        page.goto(cli("console", "--trace-url", "https://traces.example/{trace_id}").stdout.readline())
        yield page, call, cli


def uncertain(call, key, lease=0.001, **more):
    return call("Claim", key=key, lease=f"{lease:.3f}s", onLeaseOver="LEASE_OVER_POLICY_MARK_UNCERTAIN", **more)


def test_a_night_on_call():
    with console() as (page, call, cli):
        home = page.url
        token = uncertain(call, "late")["claimed"]["claimToken"]
        uncertain(call, HOSTILE, holder=HOSTILE, operation="W" * 255)
        page.set_viewport_size({"width": 380, "height": 700})
        for link in ["Overview", "Claims", HOSTILE]:
            page.get_by_role("link", name=link, exact=True).press("Enter")
            expect(page.locator("h1")).to_have_text(link)
            page.wait_for_load_state()
            assert page.evaluate("[document.images.length, document.body.scrollWidth]") == [0, 380]
        expect(page.get_by_text(TRACE)).to_have_attribute("href", f"https://traces.example/{TRACE}")
        page.get_by_label("call's name").fill("charge")
        page.keyboard.press("Enter")
        expect(page.get_by_text("downstream key, tenant set")).to_be_visible()
        page.wait_for_load_state()
        assert page.evaluate("document.body.scrollWidth") == 380

        page.goto(home + "claims?tenant=default")
        uncertain(call, "never displayed")
        page.get_by_text("Select all").click()
        page.get_by_role("button", name="Forget").click()
        page.get_by_role("link", name="late").click()
        expect(page.locator("h1")).to_have_text("late")
        page.go_back()
        expect(page.locator("h1")).to_have_text("Forget 2 claims")
        expect(page.get_by_text("Cancel")).to_have_attribute("href", "./claims?tenant=default")

        # Another site submits a copy of the form, secret included.
        other, form = page.context.browser.new_page(), page.locator("form").inner_html()
        html = f"<form method=post action={home}apply>{form}</form>"
        other.route("http://localhost/", lambda route: route.fulfill(body=html, content_type="text/html"))
        other.goto("http://localhost/")
        call("Complete", key="late", claimToken=token)
        for site, result in [(other, "Only the console's own forms"), (page, "Applied to 1 of 2")]:
            site.get_by_label("Reason").fill("not charged")
            site.keyboard.press("Enter")
            expect(site.locator("body")).to_contain_text(result)
        expect(page.get_by_role("row", name="late")).to_contain_text("is now completed")
        assert "replay" in call("Claim", key="late")
        assert "claimed" in call("Claim", key=HOSTILE)

        call("AcquireLock", resource="report", lease="300s")
        page.goto(home + "lock?name=report")
        waiter = cli("acquire", "report", "--wait", "1m", "--holder", "standby")
        expect(page.get_by_text("standby")).to_be_visible(timeout=20_000)
        page.get_by_role("button", name="Force-release").click()
        page.get_by_label("Reason").fill("hung")
        page.keyboard.press("Enter")
        assert waiter.wait(30) == 0


def stage_an_outage(call, cli):
    """Leases end over a minute, most of them within a few seconds."""
    operations = ["POST /v1/charges"] * 4 + ["POST /v1/refunds"] * 2 + ["send-invoice"]
    counts = {2: 1, 9: 2, 22: 1, 33: 6, 34: 19, 35: 31, 36: 26, 37: 14, 38: 7, 39: 3, 47: 1}
    for n, lease in enumerate(lease for lease, count in counts.items() for _ in range(count)):
        more = {"operation": operations[n % 7], "scope": f"account-{n % 23}", "holder": f"api-{n % 3} pid 7"}
        uncertain(call, f"order-{48210 + n}", lease, **more)
    for resource, waiters in [("settlement", 5), ("nightly-report", 2), ("scheduler", 1)]:
        for n in range(waiters + 1):
            cli("acquire", resource, "--wait", "5m", "--lease", "5m", "--holder", f"worker-{n} pid 12")
    time.sleep(55)


if __name__ == "__main__":
    with Postgres() as postgres:
        os.environ["CLAIMLOCK_STEPS_DATABASE_URL"] = postgres.url
        with console("--max-retention", "3d 40s") as (page, call, cli):
            stage_an_outage(call, cli)
            page.reload()
            page.screenshot(path=ROOT / "docs/images/console.png", full_page=True)
