"""The console in Chromium. As a script, this file takes the README's screenshot."""

import os
import re
import time

from browser import PHONE, TRACE, Console, click, see
from database import Postgres
from playwright.sync_api import expect
from support import ROOT, eventually, redis, run

HOSTILE = "<img src=x onerror=alert(1)> \"'&amp;#?/../"


def test_a_night_on_call():
    with Console() as console:
        console.start()
        page, home, call, cli, uncertain = console.page, console.home, console.call, console.cli, console.uncertain
        token = uncertain("late")["claimed"]["claimToken"]
        uncertain(HOSTILE, holder=HOSTILE, operation="W" * 255)
        page.set_viewport_size(PHONE)
        for link in ["Overview", "Claims", HOSTILE]:
            page.get_by_role("link", name=link, exact=True).press("Enter")
            expect(page.locator("h1")).to_have_text(link)
            see(page, link)
        expect(page.get_by_text(TRACE)).to_have_attribute("href", f"https://traces.example/{TRACE}")
        page.get_by_label("call's name").fill("charge ")
        page.keyboard.press("Enter")
        for name in ["charge", " charge\t"]:
            see(page, console.read("claims", "get", HOSTILE, "--call", name)["reference"])

        page.goto(home + "claims?tenant=default")
        uncertain("never displayed")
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


def test_hashed_names():
    with Console() as console:
        console.start()
        page = console.page
        for resource in ["digest:Ann", "digest:Zoë"]:
            assert console.cli("acquire", resource, "--lease", "5m").wait(30) == 0
        page.goto(console.home + "locks?paused=1")
        for typed, row in [("digest:", "digest:Ann"), ("digest:Zoë", "utf8-sha256:.*the hash of digest:Zoë")]:
            page.get_by_label("Resource starts with").fill(typed)
            click(page, "Search")
            see(page, "matches only in full", "hashed")
            expect(page.locator("tbody tr")).to_have_text([re.compile(row)])


def test_every_page_shows_a_data_loss():
    with redis() as port, Console() as console:
        # The test server's default differs from the real one.
        console.start("--redis-url", f"redis://127.0.0.1:{port}", "--refuse-claims-after-data-loss=true")
        page = console.page
        console.uncertain("paid")
        page.reload()
        expect(page.get_by_text("Ready", exact=True)).to_be_visible()
        expect(page.get_by_role("alert")).to_have_count(0)

        run("redis-cli", "-p", str(port), "FLUSHALL")
        loss = eventually("the loss", lambda: console.read("data-loss", "ls"))["id"]
        page.set_viewport_size(PHONE)
        for path in ["claims", "steps", "locks", "claim?name=", "form?id=old", "unknown", "claim?name=paid", ""]:
            page.goto(console.home + path)
            for text in ["New claims are refused", "Before you acknowledge", f"data-loss acknowledge {loss}"]:
                see(page, text)
            if "paid" in path:
                see(page, "may have been lost", "data-loss")
                expect(page.locator("main")).not_to_contain_text("expired")
        expect(page.get_by_text("Ready", exact=True)).to_have_count(0)

        with console.proxy.losing_reply(b"checked", lambda: not console.read("data-loss", "ls")):
            assert console.cli("data-loss", "acknowledge", loss, "--reason", "checked").wait(60) == 0
        page.reload()
        expect(page.get_by_text("Ready", exact=True)).to_be_visible()


def stage_an_outage(console):
    """Leases end over a minute, most of them within a few seconds."""
    operations = ["POST /v1/charges"] * 4 + ["POST /v1/refunds"] * 2 + ["send-invoice"]
    counts = {2: 1, 9: 2, 22: 1, 33: 6, 34: 19, 35: 31, 36: 26, 37: 14, 38: 7, 39: 3, 47: 1}
    for n, lease in enumerate(lease for lease, count in counts.items() for _ in range(count)):
        more = {"operation": operations[n % 7], "scope": f"account-{n % 23}", "holder": f"api-{n % 3} pid 7"}
        console.uncertain(f"order-{48210 + n}", lease, **more)
    for resource, waiters in [("settlement", 5), ("nightly-report", 2), ("scheduler", 1)]:
        for n in range(waiters + 1):
            console.cli("acquire", resource, "--wait", "5m", "--lease", "5m", "--holder", f"worker-{n} pid 12")
    time.sleep(55)


if __name__ == "__main__":
    with Postgres() as postgres:
        os.environ["CLAIMLOCK_STEPS_DATABASE_URL"] = postgres.url
        with Console() as console:
            console.start("--max-retention", "3d 40s")
            stage_an_outage(console)
            console.page.reload()
            console.page.screenshot(path=ROOT / "docs/images/console.png", full_page=True)
