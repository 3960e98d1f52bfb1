"""Serves a fake Stripe, bank and mail service: python -m demo.fake_server SOCKET_FD [DEBIT_SECONDS]

localstripe's own command is not used, because it listens on every interface.
"""

import asyncio
import random
import socket
import sys
import time
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler
from localstripe.server import api_extra, config_webhook, error_middleware, flush_store  # type: ignore[import-untyped]

from . import fake_payments as payments

BANK_PAGE = """<!doctype html><meta name="viewport" content="width=device-width"><title>Fake bank</title>
<form method="post" style="max-width: 20rem; margin: 4rem auto; font-family: system-ui">
<h1>Fake bank</h1><p>Do you approve this payment?</p>
<button name="answer" value="approve">Approve</button> <button name="answer" value="refuse">Refuse</button></form>"""


class Fake:
    def __init__(self, url: str, debit_seconds: float | None) -> None:
        self.url, self.debit_seconds = url, debit_seconds
        self.mail: list[dict[str, str]] = []
        self.replies: dict[str, tuple[bytes, int, str | None]] = {}
        self.outage_ends = 0.0

    def application(self) -> web.Application:
        app = web.Application(middlewares=[self.outages, self.idempotency_keys, error_middleware])
        app.add_routes(
            [
                web.post("/v1/payment_intents", api_extra(payments.create, "")),
                web.get("/v1/payment_intents/{id}", api_extra(payments.retrieve, "")),
                web.post("/v1/payment_intents/{id}/confirm", api_extra(self.confirm, "")),
                web.post("/v1/payment_intents/{id}/cancel", api_extra(payments.cancel, "")),
                web.post("/v1/refunds", api_extra(payments.refund, "")),
                web.get("/v1/refunds", api_extra(payments.list_refunds, "")),
                web.post("/emails", self.send_mail),
                web.route("*", "/fake/bank/{id}", self.bank),
                web.get("/fake/ledger", self.ledger),
                web.post("/fake/outage", self.start_outage),
                web.post("/fake/refunds/{id}", api_extra(payments.fail_refund, "")),
                web.post("/fake/reset", self.reset),
                web.post("/fake/webhooks/{id}", config_webhook),
            ]
        )
        return app

    @web.middleware
    async def outages(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if time.monotonic() > self.outage_ends or request.path.startswith("/fake/"):
            return await handler(request)
        if random.random() < 0.5:  # The request has its effect, and only the reply is lost.
            await handler(request)
        return web.json_response({"error": {"type": "api_error", "message": "outage"}}, status=503)

    @web.middleware
    async def idempotency_keys(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Repeats a key's first reply. Once the body is read no handler yields, so requests never overlap."""
        if not (key := request.headers.get("Idempotency-Key")):
            return await handler(request)
        content = request.path.encode() + await request.read()
        if key not in self.replies:
            response = await handler(request)
            assert isinstance(response, web.Response)
            self.replies[key] = (content, response.status, response.text)
        first_content, status, text = self.replies[key]
        if content != first_content:
            return web.json_response({"error": {"type": "idempotency_error", "message": "key reused"}}, status=400)
        return web.json_response(text=text, status=status)

    def confirm(self, **parameters: str) -> Any:
        intent = payments.confirm(f"{self.url}/fake/bank", **parameters)
        if intent.status == "processing" and self.debit_seconds is not None:
            asyncio.get_running_loop().call_later(self.debit_seconds, payments.decide, intent.id, True)
        return intent

    async def bank(self, request: web.Request) -> web.Response:
        if request.method != "POST":
            return web.Response(text=BANK_PAGE, content_type="text/html")
        answer, id = (await request.post())["answer"], request.match_info["id"]
        challenge = payments.retrieve(id).next_action
        payments.decide(id, answer == "approve")
        if challenge:
            raise web.HTTPSeeOther(challenge[challenge["type"]]["return_url"])
        return web.Response(text="Nothing is left to approve.")

    async def send_mail(self, request: web.Request) -> web.Response:
        message = await request.json()
        if message["to"].endswith(".invalid"):
            return web.json_response({"name": "validation_error", "message": "Invalid `to` field."}, status=422)
        self.mail.append(message)
        return web.json_response({"id": len(self.mail)})

    async def ledger(self, _request: web.Request) -> web.Response:
        return web.json_response({"payments": payments.ledger(), "mail": self.mail})

    async def start_outage(self, request: web.Request) -> web.Response:
        self.outage_ends = time.monotonic() + (await request.json())["seconds"]
        return web.Response()

    async def reset(self, request: web.Request) -> web.Response:
        self.mail.clear()
        await flush_store(request)
        return web.Response()


if __name__ == "__main__":
    listener = socket.socket(fileno=int(sys.argv[1]))
    fake = Fake("http://{}:{}".format(*listener.getsockname()), float(sys.argv[2]) if sys.argv[2:] else None)
    web.run_app(fake.application(), sock=listener, print=None, shutdown_timeout=1)
