"""A console in Chromium, with its server."""

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any

import httpx
from playwright.sync_api import Page, expect, sync_playwright
from support import ROOT, attempt, eventually

from claimlock.testing import Proxy, find_binary, start_claimlock

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
PHONE = {"width": 380, "height": 700}


class LossyProxy(Proxy):
    _marker: bytes | None = None

    @contextmanager
    def losing_reply(self, marker: bytes, is_applied: Callable[[], object]) -> Iterator[None]:
        """Drops the replies from the request with `marker` on, and cuts the connection once that has taken effect."""
        self._marker = marker

        def cut() -> None:
            try:
                eventually("the change", is_applied)
            finally:
                self.cut_once()

        with ThreadPoolExecutor(1) as thread:
            cutting = thread.submit(cut)
            yield
            cutting.result()
        assert self._marker is None, "no reply was lost"

    def _pump(self, link: Any, source: Any, *rest: Any) -> None:
        def recv(size: int) -> bytes:
            data = source.recv(size)
            if self._marker and self._marker in data:
                self._marker = None
                self.swallow_replies()
            return data

        super()._pump(link, SimpleNamespace(recv=recv), *rest)


class Console(ExitStack):
    """The console and the CLI reach the server through `proxy`, and `call` and `read` reach it directly."""

    def start(self, *flags: str) -> None:
        self.server = self.enter_context(start_claimlock(flags=flags))
        self.proxy = self.enter_context(LossyProxy(self.server.grpc_addr))
        headers = {"traceparent": f"00-{TRACE}-{'1' * 16}-01"}
        self._http = self.enter_context(httpx.Client(trust_env=False, headers=headers, timeout=30))
        self.home = self.cli("console", "--trace-url", "https://traces.example/{trace_id}").stdout.readline().strip()
        playwright = self.enter_context(sync_playwright())
        self.page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
        self.page.goto(self.home)

    def call(self, method: str, **request: object) -> dict[str, Any]:
        url = f"{self.server.endpoint}/claimlock.v1.CoordinationService/{method}"
        return self._http.post(url, json=request).raise_for_status().json()

    def read(self, *words: str) -> dict[str, Any]:
        """The one object that a command prints, if any."""
        result = attempt(find_binary(), *words, "-o", "json", "--endpoint", self.server.endpoint)
        assert result.returncode in (0, 66), result.stderr
        return json.loads(result.stdout or "{}")

    def claim(self, key: str) -> dict[str, Any]:
        return self.read("claims", "get", key)

    def holders(self, resource: str) -> list[str]:
        return [holder["holder"] for holder in self.read("locks", "get", resource)["holders"]]

    def uncertain(self, key: str, lease: float = 0.001, **more: object) -> dict[str, Any]:
        policy = "LEASE_OVER_POLICY_MARK_UNCERTAIN"
        return self.call("Claim", key=key, lease=f"{lease:.3f}s", onLeaseOver=policy, **more)

    def cli(self, *words: str, **options: Any) -> subprocess.Popen[str]:
        command = [find_binary(), *words, "--endpoint", self.proxy.endpoint]
        process = self.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options))
        self.callback(process.kill)
        return process


def click(page: Page, button: str) -> None:
    with page.expect_navigation():
        page.get_by_role("button", name=button).first.click()


def see(page: Page, text: str, screenshot: str | None = None) -> None:
    """Also checks that the page has no injected image and fits the screen. Screenshots go to target/screenshots."""
    expect(page.locator("main")).to_contain_text(text, timeout=30_000)
    page.wait_for_load_state()
    assert page.evaluate("[document.images.length, document.body.scrollWidth - innerWidth]") == [0, 0]
    if screenshot:
        page.screenshot(path=ROOT / f"target/screenshots/{screenshot}.png")
