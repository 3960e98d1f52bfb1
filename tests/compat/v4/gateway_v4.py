"""Runs the gateway with the event IDs that commit 01565665 added. It is never edited.

It must replay the webhook which that gateway stored with RECORD set.
"""

import os
import subprocess
import threading
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer

FLAGS = "--listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 --tenant stored-gateway --call-timeout 60s --scope-shared"
ROUTE = "/hooks event-id=all:json:/events/*/id,json:/events/*/paid,header:x-topic"
EVENTS = '{"events": [{"id": "a,b;%", "paid": true}, {"id": 7, "paid": false}]}'


class Upstream(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(201 if "RECORD" in os.environ else 500)
        self.send_header("Content-Length", "0")
        self.end_headers()


upstream = HTTPServer(("127.0.0.1", 0), Upstream)
threading.Thread(target=upstream.serve_forever, daemon=True).start()
command = [os.environ["CLAIMLOCK_BIN"], "gateway", f"--upstream=http://127.0.0.1:{upstream.server_port}", "--route", ROUTE]
with subprocess.Popen(command + FLAGS.split(), stdout=subprocess.PIPE, text=True) as gateway:
    try:
        connection = HTTPConnection(gateway.stdout.readline().strip().removeprefix("listening on http://"))
        connection.request("POST", "/hooks", EVENTS, {"Host": "shop.test", "X-Topic": "payments"})
        response = connection.getresponse()
        assert response.status == 201, response.read()
    finally:
        gateway.terminate()
