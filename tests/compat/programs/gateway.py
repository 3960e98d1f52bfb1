"""Replays what the released gateways stored; see ../run.sh. Changing a name or value breaks the fixtures."""

import os
import shlex
import subprocess
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

RECORD = "RECORD" in os.environ
STATUSES = {"/moved": 308, "/orders/busy": 503}


class Upstream(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(STATUSES.get(self.path, 201))
        self.send_header("Location", "/orders")
        self.send_header("Content-Length", "1")
        self.end_headers()
        self.wfile.write(b"1")

    do_PUT = do_POST


@dataclass
class Gateway:
    address: str
    headers: dict[str, str]

    def check(self, target: str, status: int = 201, body: str = "{}", method: str = "POST", **headers: str) -> bytes:
        """Expects a replay, except of a failure. Returns the body."""
        own = {name.replace("_", "-"): value for name, value in headers.items()}
        connection = HTTPConnection(self.address)
        connection.request(method, target, body.encode(), {"Host": "shop.test"} | self.headers | own)
        response = connection.getresponse()
        replayed = None if RECORD or status >= 400 else "true"
        assert (response.status, response.getheader("Idempotency-Replayed")) == (status, replayed), response.read()
        return response.read()


@contextmanager
def start(flags: str, headers: dict[str, str]) -> Iterator[Gateway]:
    upstream = ThreadingHTTPServer(("127.0.0.1", 0), Upstream)
    threading.Thread(target=upstream.serve_forever, daemon=True).start()
    flags += f" --upstream http://127.0.0.1:{upstream.server_port}"
    flags += " --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 --call-timeout 60s --drain-grace 1s"
    command = [os.environ["CLAIMLOCK_BIN"], "gateway", *shlex.split(flags)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        try:
            yield Gateway(process.stdout.readline().strip().removeprefix("listening on http://"), headers)
        finally:
            process.terminate()


def long_number() -> None:
    headers = {"Content-Type": "application/json", "Authorization": "Bearer a", "Idempotency-Key": "stored-json"}
    for scope in ("--scope-shared", "--scope-credential-header authorization"):
        with start(f"--tenant gateway {scope}", headers) as gateway:
            assert gateway.check("/orders", body='{"id": 1234567890123456789}') == b"1"


def form() -> None:
    boundary = uuid.uuid4().hex
    body = (
        f'--{boundary}\r\nContent-Disposition: form-data; name="scan"; filename="a b.pdf"\r\n\r\n%PDF\r\n'
        f'--{boundary}\r\nContent-Disposition: form-data; name="note"\r\n\r\nthé\r\n--{boundary}--\r\n'
    )
    headers = {"X-User": "ann", "Idempotency-Key": "stored-form"}
    with start("--tenant gateway --scope-header x-user", headers) as gateway:
        assert gateway.check("/orders?a=1", body=body, Content_Type=f"multipart/form-data; boundary={boundary}") == b"1"
        gateway.check("/orders?a=1", 422)


def combined_scopes_and_webhooks() -> None:
    flags = """
    --tenant stored-gateway --scope-header host --scope-credential-header authorization
    --scope-optional-header x-account --route '/orders methods=POST,PUT free=default,503'
    --route '/hooks event-id=json:/id key=required' --route '/hooks/header event-id=header:webhook-id'
    """
    headers = {"Host": "Shop.test:80", "Authorization": "Bearer a", "Webhook-Id": "w-1", "Idempotency-Key": "k"}
    with start(flags, headers) as gateway:
        gateway.check("/moved", 308)
        gateway.check("/orders")
        gateway.check("/orders", method="PUT", X_Account="7")
        gateway.check("/orders/busy", 503, Idempotency_Key="freed")
        gateway.check("/hooks/header", X_Forwarded_Host="hooks.test")
        for event in ('"evt_1"', '"hashed é"', "1234567890123456789"):
            gateway.check("/hooks?a=1", body=f'{{"id": {event}}}')


def combined_event_ids() -> None:
    route = "/hooks event-id=all:json:/events/*/id,json:/events/*/paid,header:x-topic"
    headers = {"Host": "shop.test", "X-Topic": "payments"}
    with start(f"--tenant stored-gateway --scope-shared --route '{route}'", headers) as gateway:
        gateway.check("/hooks", body='{"events": [{"id": "a,b;%", "paid": true}, {"id": 7, "paid": false}]}')


long_number()
form()
combined_scopes_and_webhooks()
combined_event_ids()
