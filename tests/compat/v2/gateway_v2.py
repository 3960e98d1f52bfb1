"""Runs the gateway with command lines written for commit 8162bfa. It is never edited.

The keys named stored-* must replay what that gateway stored, which it does with RECORD set.
"""

import os
import shlex
import subprocess
import threading
import uuid
from contextlib import contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

FLAGS = """
--listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 --upstream-timeout 60s --rewrite-host --lease 30s --retention 1h
--max-body 1KiB --body-timeout 30s --max-response 1MiB --max-memory 64MiB --drain-grace 1s --log-format json
--log-level error --tenant gateway --call-timeout 60s --route '/ key=required' --route '/webhooks key=exempt'
--route '/retry key=optional on-failure=take-over wait=5s' --route '/keep store=200-499,503 response-retention=1m'
"""
STORED = (201, None if "RECORD" in os.environ else "true", b"1")


class Upstream(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response_only(503 if self.path.endswith("/fail") else 201)
        self.send_header("Content-Length", "1")
        self.end_headers()
        self.wfile.write(self.headers.get("Claimlock-Attempt", "-").encode())


@contextmanager
def gateway(scope):
    def post(path, key=None, body="{}", content_type="application/json"):
        headers = {"Content-Type": content_type, "X-User": "ann", "Authorization": "Bearer a"}
        connection = HTTPConnection(address)
        connection.request("POST", path, body.encode(), headers | ({"Idempotency-Key": key} if key else {}))
        response = connection.getresponse()
        return response.status, response.getheader("Idempotency-Replayed"), response.read()

    flags = shlex.split(f"--upstream http://127.0.0.1:{upstream.server_port} {scope} {FLAGS}")
    with subprocess.Popen(
        [os.environ["CLAIMLOCK_BIN"], "gateway", *flags], stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            address = process.stdout.readline().strip().removeprefix("listening on http://")
            yield post
        finally:
            process.terminate()
    assert process.returncode == 0


upstream = ThreadingHTTPServer(("127.0.0.1", 0), Upstream)
threading.Thread(target=upstream.serve_forever, daemon=True).start()

for scope in ["--scope-shared", "--scope-credential-header authorization"]:
    with gateway(scope) as post:
        assert post("/orders", "stored-json", '{"id": 1234567890123456789}') == STORED

with gateway("--scope-header x-user") as post:
    boundary = uuid.uuid4().hex
    form = (
        f'--{boundary}\r\nContent-Disposition: form-data; name="scan"; filename="a b.pdf"\r\n\r\n%PDF\r\n'
        f'--{boundary}\r\nContent-Disposition: form-data; name="note"\r\n\r\nthé\r\n--{boundary}--\r\n'
    )
    assert post("/orders?a=1", "stored-form", form, f"multipart/form-data; boundary={boundary}") == STORED
    assert post("/orders?a=1", "stored-form")[0] == 422
    assert post("/orders")[0] == 400
    assert post("/orders", "large", "x" * 2000)[0] == 413
    assert post("/webhooks", "exempt") == post("/retry") == (201, None, b"-")
    assert [post("/fail", "uncertain")[0] for _ in range(2)] == [503, 409]
    assert [post("/retry/fail", "retry")[2] for _ in range(2)] == [b"1", b"2"]
    assert [post("/keep/fail", "keep")[1] for _ in range(2)] == [None, "true"]
