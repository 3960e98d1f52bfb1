"""Resolves the incident of tests/system/effects in Chromium. The screenshots go to target/screenshots."""

import json
import shutil
import subprocess

from database import Postgres
from incident import Incident
from playwright.sync_api import expect, sync_playwright
from support import ROOT

HOSTILE = "<img src=x onerror=alert(1)>"


def start_console(incident, environment):
    process = subprocess.Popen(["claimlock", "console"], env=environment, stdout=subprocess.PIPE, text=True)
    incident.callback(incident.enter_context(process).kill)
    return process.stdout.readline().strip()


def test_incident():
    with Postgres() as postgres, Incident() as incident, sync_playwright() as playwright:
        incident.stage(postgres)
        page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()

        def see(text, name):
            expect(page.locator("main")).to_contain_text(text, timeout=30_000)
            page.wait_for_load_state()
            assert page.evaluate("[document.images.length, document.body.scrollWidth]") == [0, 1280]
            page.screenshot(path=ROOT / f"target/screenshots/{name}.png")

        def click(button):
            with page.expect_navigation():
                page.get_by_role("button", name=button).click()

        def search(references):
            page.goto(home + "steps")
            page.get_by_label("reference on a charge").fill(" ".join(references))
            click("Search")

        def confirm(count, name):
            page.get_by_label("Reason").fill("outage 7")
            see("Reason", f"{name}-form")
            click("Preview")
            see(f"applies to {count} of {count}", f"{name}-preview")
            click("Confirm")
            see(f"Applied to {count} of {count}", f"{name}-done")

        def record(charges):
            click("Record result")
            for charge in charges:
                page.get_by_label(f"Result of {charge['reference']}").fill(json.dumps(charge | {"note": HOSTILE}))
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
        page.goto(claim)
        click("End")
        stale_form = page.url
        page.goto(claim)
        record([late])
        page.goto(stale_form)
        page.get_by_label("Result of").fill("null")
        page.get_by_label("Reason").fill("refund")
        click("Preview")
        see("it has changed since it was read", "stale")
        incident.assert_resolved()

        incident.forget("charged-0")
        page.goto(claim)
        see(HOSTILE, "expired")
