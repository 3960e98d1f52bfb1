"""Runs the gateway with the options that commit fe242b28 added. It is never edited.

It must replay the webhook, redirect and combined-scope keys which that gateway stored with RECORD set.
"""

import os
import shlex
import subprocess
import tempfile
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingUnixStreamServer

FLAGS = """
--listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 --tenant stored-gateway --call-timeout 60s
--scope-header host --scope-credential-header authorization --scope-optional-header x-account
--cors-origin https://shop.test --problem-body '{"code":"{kind}"}'
--route '/orders methods=POST,PUT free=default,503 fail-open=true retention=7d'
--route '/hooks event-id=json:/id key=required' --route '/hooks/header event-id=header:webhook-id'
"""
HEADERS = {"Host": "Shop.test:80", "Authorization": "Bearer a", "Origin": "https://shop.test", "Webhook-Id": "w-1"}
REPLAYED = None if "RECORD" in os.environ else "true"


class Upstream(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only({"/moved": 308, "/orders/busy": 503}.get(self.path, 201))
        self.send_header("Location", "/orders")
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_PUT = do_POST


def check(path, status, *, key="k", body="{}", method="POST", headers=HEADERS, replayed=REPLAYED):
    connection = HTTPConnection(address)
    connection.request(method, path, body.encode(), headers | {"Idempotency-Key": key})
    response = connection.getresponse()
    assert (response.status, response.getheader("Idempotency-Replayed")) == (status, replayed), response.read()
    return response


directory = tempfile.TemporaryDirectory()
upstream = ThreadingUnixStreamServer(f"{directory.name}/socket", Upstream)
threading.Thread(target=upstream.serve_forever, daemon=True).start()
command = [os.environ["CLAIMLOCK_BIN"], "gateway", f"--upstream=unix:{upstream.server_address}", *shlex.split(FLAGS)]
with directory, subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as gateway:
    try:
        address = gateway.stdout.readline().strip().removeprefix("listening on http://")
        check("/moved", 308)
        check("/orders", 201)
        check("/orders", 201, method="PUT", headers=HEADERS | {"X-Account": "7"})
        check("/orders/busy", 503, key="freed", replayed=None)
        check("/hooks/header", 201, headers=HEADERS | {"X-Forwarded-Host": "hooks.test"})
        for event in ['"evt_1"', '"hashed é"', "1234567890123456789"]:
            check("/hooks?a=1", 201, body=f'{{"id": {event}}}')
        refused = check("/hooks", 400, replayed=None)
        assert refused.read() == b'{"code":"event-id-missing"}'
        assert refused.getheader("Access-Control-Allow-Origin") == HEADERS["Origin"]
    finally:
        gateway.terminate()
