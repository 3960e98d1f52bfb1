"""Runs the examples of "Test your application" and "Encryption at rest and personal data"."""

import os
import sys

import httpx
import pytest
from database import Postgres
from redis import Redis
from support import ROOT, attempt, code_blocks, daemon, free_port, redis, run

from claimlock.testing import find_binary, start_claimlock

TESTING, PERSONAL = "guides/test-your-application.md", "operations/personal-data.md"
GO_IMPORTS = """package app
import ("context"; "testing"; claimlock "github.com/claimlock/claimlock/clients/go")
import "github.com/claimlock/claimlock/clients/go/claimlocktest"
"""
# Each value that must stay out of Redis contains one of these.
MARKERS = {"key-mark", "scope-mark", "path-mark", "lock-mark", "body-mark"}
# The reader's own code, before and after the page's. A request's status is that of its response.
FASTAPI = """
from types import SimpleNamespace
import uvicorn
from claimlock import Claimlock
from fastapi import Body
def current_user(): return SimpleNamespace(email="scope-mark@example.com")
async def load_visit(id): return {"id": id, "patient": "body-mark"}
PAGE
@router.post("/visits/{number}")
async def visit(number, status: int = Body(embed=True)):
    if status == 500: raise ValueError("body-mark")
    return JSONResponse(await load_visit(1) if status == 201 else {"error": "body-mark"}, status)
app.include_router(router)
with Claimlock() as client, client.lock(hide("patient:lock-mark")):
    uvicorn.run(app, port=int(os.environ["PORT"]))
"""
EXPRESS = """
import { Claimlock } from "@claimlock/client";
const currentUser = () => ({ email: "scope-mark@example.com" });
const loadVisit = (id) => ({ id, patient: "body-mark" });
PAGE
app.post("/visits/:number", ({ body: { status } }, res) => {
  if (status === 500) throw new Error("body-mark");
  res.status(status).json(status === 201 ? loadVisit(1) : { error: "body-mark" });
});
await Claimlock.fromEnv().withLock(hide("patient:lock-mark"), {}, () =>
  new Promise(() => app.listen(process.env.PORT, "127.0.0.1", () => console.log("running on"))));
"""


def test_steps_need_isolation(tmp_path):
    conftest, _, example = code_blocks(TESTING, "python")
    (tmp_path / "conftest.py").write_text(conftest)
    with Postgres() as postgres:
        environment = os.environ | {"TEST_DATABASE_URL": postgres.create_database(), "BINARY": find_binary()}
        [schema] = [block for block in code_blocks(TESTING, "sh") if "schema" in block]
        run("sh", "-ec", schema.replace("claimlock", "$BINARY"), env=environment)

        def fresh_server(code, item):
            (tmp_path / "test_steps.py").write_text(code)
            return attempt(sys.executable, "-m", "pytest", "-k", item, cwd=tmp_path, env=environment).stdout

        for _ in range(2):
            assert "2 passed" in fresh_server(example, "order")
        control = example.replace("uuid4().hex", '"shared"')
        assert "1 passed" in fresh_server(control, "tea")
        assert "assert 'tea' == 'coffee'" in fresh_server(control, "coffee")
        assert "Mismatch" in fresh_server(control.replace('"order-1"', '"order-1", json=item'), "coffee")


def test_go_test_kit(tmp_path):
    (file := tmp_path / "app_test.go").write_text(GO_IMPORTS + code_blocks(TESTING, "go")[0])
    assert "PASS: TestRetryIsReplayed" in run("go", "-C", ROOT / "clients/go", "test", "-count=1", "-v", file)


@pytest.mark.parametrize("is_control", [False, True], ids=["hidden", "control"])
@pytest.mark.parametrize("language", ["python", "ts"])
def test_personal_data_stays_out_of_redis(tmp_path, language, is_control):
    names, reference = code_blocks(PERSONAL, language)
    if is_control:
        names = names.replace('hmac.new(SECRET, name.encode(), "sha256").hexdigest()', "name")
        names = names.replace('createHmac("sha256", secret).update(name).digest("hex")', "name")
        names = "".join(line for line in names.splitlines(keepends=True) if "store" not in line)
    command, file, template = (
        (sys.executable, "app.py", FASTAPI) if language == "python" else ("node", "a.mts", EXPRESS)
    )
    (tmp_path / file).write_text(template.replace("PAGE", reference + names))
    (modules := tmp_path / "node_modules/@claimlock").mkdir(parents=True)
    (modules / "client").symlink_to(ROOT / "clients/typescript")
    (modules.parent / "express").symlink_to(ROOT / "clients/typescript/node_modules/express")
    port = free_port()

    def post(key, status):
        url = f"http://127.0.0.1:{port}/visits/path-mark"
        return httpx.post(url, json={"status": status}, headers={"Idempotency-Key": key}, trust_env=False, timeout=30)

    # Encryption and compression would hide the markers.
    with (
        redis("--rdbcompression", "no") as redis_port,
        start_claimlock(flags=["--redis-url", f"redis://127.0.0.1:{redis_port}"]) as server,
        Redis("127.0.0.1", redis_port) as store,
    ):
        variables = {"CLAIMLOCK_ENDPOINT": server.endpoint, "PORT": str(port), "NAME_SECRET": "ab" * 32}
        options = {"cwd": tmp_path, "env": os.environ | variables}
        assert "must be 64" in attempt(command, file, cwd=tmp_path, env=options["env"] | {"NAME_SECRET": ""}).stderr
        with daemon(command, file, **options) as application:
            application.wait_for_log("running on")
            for status in (201, 400):
                first, retry = post(f"key-mark-{status}", status), post(f'"key-mark-{status}"', status)
                assert (first.status_code, retry.status_code) == (status, status)
                assert retry.headers["Idempotency-Replayed"] == "true"
                assert retry.json() == (first.json() if is_control or status == 201 else {"error": "rejected"})
            assert [post("key-mark-500", 500).status_code for _ in range(2)] == [500, 409]
            assert post("key-mark-201", 400).status_code == 422
            assert [post(empty, 201).status_code for empty in ("", '""')] == [400, 400]
            everything = b"".join(key + (store.dump(key) or b"") for key in store.scan_iter())
    assert {each for each in MARKERS if each.encode() in everything} == (MARKERS if is_control else set())
