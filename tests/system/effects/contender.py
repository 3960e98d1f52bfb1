"""`GET /NAME` waits for a lock, or for a key if NAME starts with `claim`, and holds it while `$GATES/NAME` exists."""

import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from opentelemetry import propagate, trace

from claimlock import Claimlock, LeaseLost, Request

client = Claimlock()


def work(name: str) -> str:
    while Path(os.environ["GATES"], name).exists():
        time.sleep(0.05)
    return "done"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        name, status = self.path[1:], 200
        # There is no stock instrumentation for http.server.
        with trace.get_tracer(__name__).start_as_current_span("GET /", propagate.extract(dict(self.headers))):
            try:
                if name.startswith("claim"):
                    client.idempotent(Request(name, wait=60, on_lease_over="take_over"), lambda _: work(name))
                else:
                    with client.lock(name, wait=60):
                        work(name)
            except LeaseLost:
                status = 409
        self.send_response(status)
        self.end_headers()


server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
print(f"listening on http://127.0.0.1:{server.server_port}", flush=True)
server.serve_forever()
