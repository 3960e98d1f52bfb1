"""The HTTP API from third-party clients: the examples of docs/grpc.md, Connect's client, and a browser."""

import json
import os
import re
import select
import socket
import socketserver
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import ROOT, attempt, code_blocks

from claimlock.testing import find_binary, start_claimlock

PAGE = "grpc.md"
CLAIM = "/claimlock.v1.CoordinationService/Claim"


@pytest.fixture
def server(monkeypatch):
    with start_claimlock() as server:
        monkeypatch.setenv("CLAIMLOCK_ENDPOINT", f"http://{server.grpc_addr}")
        yield server


def run(*command, cwd=None):
    result = attempt(*command, cwd=cwd, timeout=120)
    return result.stdout + (result.stderr if result.returncode else "")


@pytest.fixture
def php(server):
    return lambda name, more="": run("php", "-r", f"require '{name}.php'; {more}", cwd=ROOT / "examples/http-php")


def test_curl(server):
    [script] = code_blocks(PAGE, "sh")
    output = run("sh", "-ec", script.replace("127.0.0.1:7420", server.grpc_addr))
    assert [outcome for line in output.splitlines() for outcome in json.loads(line)] == re.findall(r"# (\w+)", script)


def test_php_claim(php):
    with ThreadPoolExecutor(8) as pool:
        results = {result for result in pool.map(php, ["claim"] * 8) if "not run: inFlight" not in result}
    assert results == {php("claim")}
    assert re.fullmatch(r"charge-\w+\n", results.pop())
    for arguments, expected in [
        ("'user-7', 'order-1002'", "not run: mismatch"),
        ("'user-8', 'order-1002'", "Exception: declined"),
        ("'user-8', 'order-1002'", "not run: uncertain"),
        ("'user-8', ''", "Claim failed: key"),
    ]:
        assert expected in php("claim", f"once({arguments}, '1', fn () => throw new Exception('declined'));")


def test_php_lock(php):
    step = "withLock('r', [1], function () { mkdir('held') or exit(1); usleep(50000); rmdir('held'); echo 'ok'; });"
    with ThreadPoolExecutor(4) as pool:
        for output in pool.map(php, ["lock"] * 4, [step] * 4):
            assert re.fullmatch(r"sales (\d+)\nrefunds \1\nok", output)
    force = f"{find_binary()} locks release r --reason test --yes"
    assert "the lock was lost in" in php("lock", f"withLock('r', [1, 2], fn () => system('{force}'));")


@pytest.mark.parametrize("version", ["1.1", "2"])
@pytest.mark.parametrize("binary", ["true", "false"])
def test_connect_client(server, version, binary):
    script = f"""
        import {{ createClient }} from "@connectrpc/connect";
        import {{ createConnectTransport }} from "@connectrpc/connect-node";
        import {{ AdminService }} from "./dist/src/gen/claimlock/v1/admin_pb.js";
        import {{ CoordinationService }} from "./dist/src/gen/claimlock/v1/coordination_pb.js";
        import {{ ErrorInfoSchema }} from "./dist/src/gen/google/rpc/error_details_pb.js";
        const options = {{ baseUrl: "http://{server.grpc_addr}", httpVersion: "{version}", useBinaryFormat: {binary} }};
        const transport = createConnectTransport({{ ...options, defaultTimeoutMs: 30000 }});
        const client = createClient(CoordinationService, transport), admin = createClient(AdminService, transport);
        const {{ claimToken }} = (await client.claim({{ key: "k" }})).outcome.value;
        await client.complete({{ key: "k", claimToken, response: {{ body: new Uint8Array(1 << 20) }} }});
        console.log((await client.claim({{ key: "k" }})).outcome.value.response.body.length);
        console.log((await admin.listLocks({{}})).locks.length);
        await client.claim({{}}).catch((e) => console.log(e.code, e.findDetails(ErrorInfoSchema)[0].reason));
    """
    output = run("node", "--input-type=module", "--eval", script, cwd=ROOT / "clients/typescript")
    assert output == "1048576\n0\n3 INVALID_FIELD\n"


def test_web_pages_cannot_call(server, tmp_path):
    """The page's host first serves the page and then the API, as after DNS rebinding."""
    page = f"""<iframe name=f></iframe><form method=post enctype=text/plain target=f
        action="http://{server.grpc_addr}{CLAIM}"><input name='{{"key":"form' value='"}}'></form><script type=module>
        const body = '{{"key":"page"}}', headers = {{ "content-type": "application/json" }}, results = [];
        document.forms[0].submit();
        for (const url of ["{CLAIM}", document.forms[0].action]) {{
          navigator.sendBeacon(url, new Blob([body], {{ type: "application/json" }}));
          for (const options of [{{}}, {{ mode: "no-cors", referrerPolicy: "no-referrer" }}])
            results.push(await fetch(url, {{ method: "POST", body, headers, ...options }}).then(r => r.status, String));
        }}
        document.title = results.join();
    </script>"""

    class Rebinding(socketserver.BaseRequestHandler):
        def handle(self):
            if (data := self.request.recv(65536)).startswith(b"GET"):
                self.request.sendall(b"HTTP/1.0 200 OK\r\ncontent-type: text/html\r\n\r\n" + page.encode())
                return
            with socket.create_connection(server.grpc_addr.split(":")) as upstream:
                source, other = self.request, {self.request: upstream, upstream: self.request}
                while data:
                    other[source].sendall(data)
                    source = select.select(other, [], [])[0][0]
                    data = source.recv(65536)

    flags = "headless disable-gpu disable-background-networking disable-component-update no-first-run no-proxy-server"
    flags += " dump-dom virtual-time-budget=10000" + " no-sandbox" * (os.geteuid() == 0)
    rules = "--host-resolver-rules=MAP page.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Rebinding) as site:
        threading.Thread(target=site.serve_forever, daemon=True).start()
        url = f"http://page.test:{site.server_address[1]}/"
        dom = run("chromium", *(f"--{flag}" for flag in flags.split()), f"--user-data-dir={tmp_path}", rules, url)
        site.shutdown()
    assert "<title>403,403,TypeError: Failed to fetch,0</title>" in dom
    listing = f"{server.grpc_addr}/claimlock.v1.AdminService/ListClaims"
    assert run("curl", "--json", "{}", "-H", "connect-protocol-version: 1", listing) == "{}"
