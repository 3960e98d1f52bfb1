"""Resolves the incident of tests/system/effects in Chromium."""

import json
import shutil
import subprocess
from functools import partial
from urllib.parse import urlsplit

import browser
from database import Postgres
from incident import Incident
from playwright.sync_api import expect, sync_playwright

HOSTILE = "<img src=x onerror=alert(1)>"


def start_console(incident, environment):
    process = subprocess.Popen(["claimlock", "console"], env=environment, stdout=subprocess.PIPE, text=True)
    incident.callback(incident.enter_context(process).kill)
    return process.stdout.readline().strip()


def test_incident():
    with Postgres() as postgres, Incident() as incident, sync_playwright() as playwright:
        incident.stage(postgres)
        page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()

        see, click = partial(browser.see, page), partial(browser.click, page)

        def search(references):
            page.goto(home + "steps")
            page.get_by_label("reference on a charge").fill(" ".join(references))
            click("Search")

        def preview(count, name):
            page.get_by_label("Reason").fill("outage 7")
            see("Reason", f"{name}-form")
            click("Preview")
            see(f"applies to {count} of {count}", f"{name}-preview")

        def confirm(count, name):
            preview(count, name)
            click("Confirm")
            see(f"Applied to {count} of {count}", f"{name}-done")

        def record(charges):
            click("Record result")
            results = {charge["reference"]: json.dumps(charge | {"note": HOSTILE}) for charge in charges}
            for reference, result in results.items():
                page.get_by_label(f"Result of {reference}").fill(result)
            for go_back in [page.go_back, page.get_by_role("link", name="Edit").click]:
                preview(len(charges), "record")
                go_back()
                for reference, result in results.items():
                    expect(page.get_by_label(f"Result of {reference}")).to_have_value(result)
            confirm(len(charges), f"record-{len(charges)}")

        environment = incident.terminal.environment
        unaware = start_console(incident, {name: value for name, value in environment.items() if "STEPS" not in name})
        page.goto(unaware)
        see("Steps were not checked", "unchecked")
        page.goto(home := start_console(incident, environment))
        see("Pending calls50", "overview")
        page.get_by_role("link", name="Unfinished functions").click()
        see("50 of 50", "functions")
        page.get_by_role("link", name="Interrupted claims").click()
        see("These take-over claims", "interrupted")
        expect(page.get_by_text("charge pending")).to_have_count(50)
        for console, warning in [(unaware, "do not create its order by hand"), (home, "checkout has finished")]:
            page.goto(console + "claim?tenant=default&scope=anna&name=killed-0")
            click("Complete")
            see(warning, "complete")

        late, *charges = incident.charges()
        search(charge["reference"] for charge in charges)
        page.get_by_text("Select all").click()
        see("charged-1", "calls")
        record(charges)
        search(incident.uncharged_references())
        page.get_by_text("Select all").click()
        click("Allow retry")
        confirm(25, "retry")
        incident.assert_only_the_late_charge_remains()

        search([late["reference"]])
        page.get_by_role("link", name="charged-0").click()
        see("call charge: pending", "claim")
        claim = page.url
        click("Resume now")
        confirm(1, "resume")

        # The reply to COMMIT is lost.
        url = urlsplit(environment["CLAIMLOCK_STEPS_DATABASE_URL"])
        proxy = incident.enter_context(browser.LossyProxy(f"127.0.0.1:{url.port}"))
        url = url._replace(netloc=f"{url.username}@{proxy.addr}").geturl()
        page.goto(claim.replace(home, start_console(incident, environment | {"CLAIMLOCK_STEPS_DATABASE_URL": url})))
        click("Resume now")
        preview(1, "resume")
        resumes = "SELECT count(*) FROM claimlock_audit WHERE action = %s"
        with proxy.losing_reply(b"COMMIT\0", lambda: incident.column(resumes, "resume") == [2]):
            click("Confirm")
        see("The result is unknown for 1 of 1", "unknown")

        # A call stands for its function.
        page.set_viewport_size(browser.PHONE)
        search([late["reference"]])
        page.get_by_text("Select all").click()
        click("End")
        expect(page.get_by_label("Result of")).to_be_in_viewport(ratio=1)
        page.get_by_label("Result of").fill("null")
        preview(1, "end")
        see("the function ends here")
        assert page.locator(".scroll").evaluate("it => it.scrollWidth == it.clientWidth")
        stale_form = page.url
        page.goto(claim)
        record([late])
        page.goto(stale_form)
        see("it has changed since it was read", "stale")
        incident.assert_resolved()

        incident.forget("charged-0")
        page.goto(claim)
        see(HOSTILE, "expired")
