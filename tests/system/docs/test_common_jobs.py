"""Runs the Python, TypeScript and Go examples of the five common jobs, on a server with default settings.

Each example runs in a driver from myapp/, which reads calls as `FUNCTION JSON`, and prints each result or error.
The reader's own functions print `work JSON`, and block until they read a line. To avoid a wait of 30 s, a process that
is to be killed has a short lease on its claim, and the tests release its lock by force.
"""

import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock
from uuid import uuid4

import psycopg
import pytest
from celery import Celery
from database import Postgres
from support import ROOT, attempt, code_blocks, free_port, run, until

import claimlock
from claimlock import Claimlock
from claimlock.testing import Proxy, find_binary, start_claimlock

PAGES = {
    "endpoint": "getting-started/protect-an-endpoint.md",
    "consumer": "guides/queue-consumers.md",
    "job": "guides/run-on-one-node.md",
    "export": "guides/hand-over-a-lock.md",
    "throttle": "guides/throttle.md",
}
SHORT_LEASE = {
    "on_lease_over": "lease=1, on_lease_over",
    "onLease": "lease: 1000, onLease",
    "OnLease": "Lease: 1e9, OnLease",
}
TAKE_OVER = {"mark_uncertain": "take_over", "markUncertain": "takeOver", "MarkUncertain": "TakeOver"}
NO_FENCE = {"lock.fence(db)": "lock", "lock.Fence(ctx, tx)": "error(nil)"}
SHORT_JOB = {"=600,": "=1,", "600_000": "1000", "10 * time.Minute": "time.Second"}
# Every example and variant: its page, and the replacements that make it. A control lacks the protection under test.
EXAMPLES = {name: (name, {}) for name in PAGES} | {
    **{f"{name}_victim": (name, SHORT_LEASE) for name in ("endpoint", "consumer", "export")},
    **{f"{name}_control": (name, SHORT_LEASE | TAKE_OVER) for name in ("endpoint", "consumer", "export")},
    "job_control": ("job", NO_FENCE),
    "job_options": ("job", SHORT_JOB | {"least=60": "least=0", "60_000": "0", "time.Minute": "0"}),
    "throttle_options": ("throttle", {}),
    "throttle_control": ("throttle", {"=60": "=1", "60_000": "1000", "time.Minute": "time.Second"}),
}
# For each language: its name on the pages, what precedes a lock's options, and the endpoint's work.
LANGUAGES = {
    "python": ("Python", r'lock\(f?"[^"]+", ', "from myapp import work; work()"),
    "ts": ("TypeScript", r"Lock\([^,]+, \{", 'await (await import("./myapp.js")).work();'),
    "go": ("Go", r"LockOptions\{", 'if work(r.Context(), nil) != nil { panic("failed") }'),
}
PORTS = {"listen(8000": "listen(Number(process.env.PORT)", '"127.0.0.1:8000"': "address"}
HELD, UNCERTAIN = "error (LockHeld|.*lock is held)", "error (Uncertain|.*earlier attempt is unknown)"
IN_FLIGHT = "error (InFlight|.*in flight)"
DRIVERS = Path(__file__).parent / "myapp"


def source(example, language):
    (name, replacements), (title, before_options, work) = EXAMPLES[example], LANGUAGES[language]
    [code] = code_blocks(PAGES[name], language)
    if example.endswith("_options"):
        [options] = re.findall(rf"`([^`]+)` in {title}\b", (ROOT / "docs" / PAGES[name]).read_text())
        code = re.sub(before_options, rf"\g<0>{options}, ", code)
    for old, new in (replacements | PORTS).items():
        code = code.replace(old, new)
    return re.sub(r"\S.*Your work goes here\.", work, code)


def build_python(directory):
    return [sys.executable, directory / "myapp.py"]


def build_ts(directory):
    client, modules = ROOT / "clients/typescript", directory / "node_modules"
    (modules / "@claimlock").mkdir(parents=True)
    (modules / "@claimlock/client").symlink_to(client)
    for name in ("@types", "express", "pg"):
        (modules / name).symlink_to(client / "node_modules" / name)
    (directory / "package.json").write_text('{"type": "module"}')
    options = ["--strict", "--skipLibCheck", "--module", "nodenext", "--target", "esnext", "--types", "node"]
    run(client / "node_modules/.bin/tsc", *options, *directory.glob("*.ts"), cwd=directory)
    return ["node", directory / "myapp.js"]


def build_go(directory):
    """Links all examples into one program. An overlay puts them in the module that has pgx, and reuses its build."""
    package, files = ROOT / "clients/go/internal/effects/examples", {"main.go": directory / "main.go"}
    imports = calls = ""
    for name in EXAMPLES:
        path = directory / f"{name}.go"
        code = path.read_text().replace("package main", "package example")
        functions = "".join(f'"{each}": {each},' for each in re.findall(r"^func (\w+)", code, re.MULTILINE))
        path.write_text(f"{code}func Serve() {{ serve(map[string]any{{{functions}}}) }}")
        files |= {f"{name}/example.go": path, f"{name}/myapp.go": directory / "myapp.go"}
        imports += f'{name} "github.com/claimlock/claimlock/{package.relative_to(ROOT)}/{name}";'
        calls += f'"{name}": {name}.Serve,'
    main = f'package main; import ({imports} "os"); func main() {{ map[string]func(){{{calls}}}[os.Args[1]]() }}'
    files["main.go"].write_text(main)
    overlay, program = directory / "overlay.json", directory / "examples"
    overlay.write_text(json.dumps({"Replace": {str(package / name): str(path) for name, path in files.items()}}))
    command = ["go", "build", "-overlay", overlay, "-o", program, "./examples"]
    run(*command, cwd=package.parent, env=os.environ | {"CGO_ENABLED": "0"})
    return [program]


@pytest.fixture(scope="module", params=LANGUAGES)
def program(request, tmp_path_factory):
    language, directory = request.param, tmp_path_factory.mktemp(request.param)
    suffix = language[:2]
    (DRIVERS / f"myapp.{suffix}").copy_into(directory)
    for example in EXAMPLES:
        (directory / f"{example}.{suffix}").write_text(source(example, language))
    return {"python": build_python, "ts": build_ts, "go": build_go}[language](directory)


@pytest.fixture(scope="module")
def server():
    with start_claimlock() as server:
        yield server


@pytest.fixture(scope="module")
def db():
    with Postgres() as postgres:
        url = postgres.create_database("CREATE TABLE reports (node text DEFAULT current_setting('application_name'))")
        install = code_blocks(PAGES["job"], "sh")[-1].replace("/path/to/claimlock/target/release/", "")
        shell(f"DATABASE_URL={url}; {install}")
        with psycopg.connect(url, autocommit=True) as db:
            db.url = url
            yield db


def shell(script, *arguments):
    """Runs a page's command with further arguments."""
    script = f'claimlock() {{ {Path(find_binary()).absolute()} "$@"; }}; {script.strip()} "$@"'
    return run("bash", "-eo", "pipefail", "-c", script, "bash", *arguments)


def resolve(page, resolution, key):
    listing, *commands = [
        line for block in code_blocks(PAGES[page], "sh") for line in block.splitlines() if " claims " in line
    ]
    assert key in shell(listing)
    [command] = [each for each in commands if resolution in each]
    shell(f"id={key}; {command}", "--yes")


def release(lock):
    shell(f"claimlock locks release {lock} --reason test --yes")


class Node(subprocess.Popen):
    def __init__(self, command, variables):
        self.port, self._is_python, self._reader = free_port(), command[0] == sys.executable, ThreadPoolExecutor(1)
        environment = os.environ | {"PORT": str(self.port), "PYTHONUNBUFFERED": "1"} | variables
        super().__init__(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)

    def expect(self, pattern):
        """Returns the next line, which must start with the pattern."""
        line = self._reader.submit(self.stdout.readline).result(60)
        assert re.match(pattern, line), f"{line!r} is not {pattern!r}"
        return line

    def send(self, line, expected=None):
        print(line, file=self.stdin, flush=True)
        return None if expected is None else self.expect(expected)

    def call(self, function, argument, expected):
        name = function if self._is_python else re.sub("_(.)", lambda match: match[1].upper(), function)
        return self.send(f"{name} {json.dumps(argument)}", expected)

    def run(self, function, argument, expected="done"):
        """Calls a function that must do its work, and returns the work's argument."""
        line = self.call(function, argument, "work")
        self.send("finish", expected)
        return json.loads(line.removeprefix("work"))

    def retry(self, function, argument, meanwhile, expected):
        until(lambda: re.match(expected, self.call(function, argument, f"{meanwhile}|{expected}")))

    def post(self, key="order-1", user="ann"):
        """Returns the page's response, or nothing if the connection fails."""
        [curl] = [block for block in code_blocks(PAGES["endpoint"], "sh") if "curl" in block]
        curl = curl.replace("8000", str(self.port)).replace("order-1", key).replace("ann", user)
        return attempt("bash", "-c", curl, timeout=60).stdout


@pytest.fixture
def start(program, server, monkeypatch, tmp_path):
    """Starts a process for each example, with these variables. Each test has its own tenant."""
    monkeypatch.setenv("CLAIMLOCK_ENDPOINT", server.endpoint)
    monkeypatch.setenv("CLAIMLOCK_TENANT", uuid4().hex)
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:

        def start(*examples, **variables):
            nodes = [stack.enter_context(Node([*program, example], variables)) for example in examples]
            for node in nodes:
                stack.callback(node.kill)
            for node in nodes:
                if examples[0].startswith("endpoint"):
                    until(lambda node=node: " 401 " in node.post(user="nobody"))
                elif not examples[0].startswith("job"):
                    node.expect("ready")
            return nodes

        yield start


def outage():
    return {"CLAIMLOCK_ENDPOINT": f"http://127.0.0.1:{free_port()}", "CLAIMLOCK_CALL_TIMEOUT": "200ms"}


def test_endpoint(start):
    node, victim, control, heir = start("endpoint", "endpoint_victim", *["endpoint_control"] * 2)

    def settled(node, key):
        return until(lambda: node.post(key), lambda response: "in-flight" not in response)

    def begin(node, key):
        response = ThreadPoolExecutor(1).submit(settled, node, key)
        node.expect("work")
        return response

    response = begin(node, "order-0")
    assert "problems/in-flight" in victim.post("order-0")
    node.send("finish")
    body = response.result().splitlines()[-1]
    assert re.search(f" 201 .*(?i:idempotency-replayed): true.*{re.escape(body)}", victim.post("order-0"), re.DOTALL)

    for dying, key in ((victim, "order-1"), (control, "order-2")):
        begin(dying, key)
        dying.kill()
    assert "problems/uncertain" in settled(node, "order-1")
    begin(heir, "order-2")  # The control runs it again.

    resolve("endpoint", "--forget", "order-1")
    response = begin(node, "order-1")
    node.send("fail")
    assert " 201 " not in response.result()
    assert "problems/uncertain" in settled(node, "order-1")
    Path("order.json").write_text('{"id":"resolved"}')
    resolve("endpoint", "--complete", "order-1")
    assert re.search(' 201 .*"resolved"', node.post(), re.DOTALL)


def test_consumer(start):
    node, victim, control, heir = start("consumer", "consumer_victim", *["consumer_control"] * 2)
    sent, blocked, repeated = ({"id": f"email-{number}", "to": "ann"} for number in range(3))
    node.call("handle", sent, "work")
    victim.call("handle", sent, "postpone")
    node.send("finish", "acknowledge")
    victim.call("handle", sent, "acknowledge")
    victim.call("handle", sent | {"to": "bob"}, "dead-letter")
    victim.call("handle", sent | {"id": "Zoë-1"}, "dead-letter")

    for dying, email in ((victim, blocked), (control, repeated)):
        dying.call("handle", email, "work")
        dying.kill()
    start("consumer", **outage())[0].call("handle", sent, "postpone")
    node.retry("handle", blocked, "postpone", "dead-letter")
    heir.retry("handle", repeated, "postpone", "work")

    resolve("consumer", "--forget", "email-1")
    node.call("handle", blocked, "work")
    node.send("fail", "postpone")
    node.retry("handle", blocked, "postpone", "dead-letter")
    resolve("consumer", "--complete", "email-1")
    node.call("handle", blocked, "acknowledge")


@pytest.mark.parametrize(("example", "writers"), [("job", ["successor"]), ("job_control", ["successor", "stale"])])
def test_job(start, server, db, example, writers):
    def node(name, **variables):
        return start(example, PGAPPNAME=name, DATABASE_URL=db.url, **variables)[0]

    with Proxy(server.grpc_addr) as proxy:
        stale = node("stale", CLAIMLOCK_ENDPOINT=proxy.endpoint)
        stale.expect("work")
        if example == "job":
            node("concurrent").expect("skipped")
        # The holder cannot learn of its loss, so only the database can stop it.
        proxy.hold()
        release("report")
        successor = node("successor")
        successor.expect("work")
        successor.send("finish", "ready")
        stale.send("finish")
        running = "application_name = 'stale' AND query !~* '^(commit|rollback)' AND state !~ 'aborted'"
        until(lambda: not db.execute(f"SELECT 1 FROM pg_stat_activity WHERE {running}").fetchall())
    assert [name for (name,) in db.execute("DELETE FROM reports RETURNING node")] == writers
    if example == "job":
        node("late").expect("skipped")


def test_fixed_lease_frees_hung_job(start, db):
    [hung] = start("job_options", DATABASE_URL=db.url)
    hung.expect("work")
    with Claimlock() as client, client.lock("report", wait=30):
        hung.communicate("finish\n", timeout=60)
    assert (hung.returncode, db.execute("DELETE FROM reports").rowcount) == (1, 0)


def test_hand_over(start):
    node, victim, control, heir = start("export", "export_victim", *["export_control"] * 2)
    message = victim.run("request_export", "0", "started")
    node.call("request_export", "0", "already running")
    node.call("run_export", message, "work")
    victim.call("run_export", message, HELD)
    victim.call("request_export", "0", "already running")
    node.send("finish", "done")
    victim.call("run_export", message, "done")

    blocked, repeated = (node.run("request_export", account, "started") for account in "01")
    for dying, message in ((victim, blocked), (control, repeated)):
        dying.call("run_export", message, "work")
        dying.kill()
        node.call("run_export", message, HELD)
        release(f"export:{message['account']}")
    node.retry("run_export", blocked, IN_FLIGHT, UNCERTAIN)
    heir.retry("run_export", repeated, IN_FLIGHT, "work")

    resolve("export", "--forget", blocked["id"])
    node.call("run_export", blocked, "work")
    node.send("fail", "error")
    node.retry("run_export", blocked, IN_FLIGHT, UNCERTAIN)
    resolve("export", "--complete", blocked["id"])
    node.call("run_export", blocked, "done")


def test_hand_over_loses_no_message(start, server):
    with Claimlock() as client, Proxy(server.grpc_addr) as proxy:
        ticket = client.lock("export:7", lease=1, renew=False).hand_over()
        [worker] = start("export", CLAIMLOCK_ENDPOINT=proxy.endpoint, CLAIMLOCK_CALL_TIMEOUT="2s")
        expired = {"id": "expired", "account": "7", "ticket": ticket}
        with client.lock("export:7", wait=30):
            worker.call("run_export", expired, HELD)
        worker.run("run_export", expired)

        # Its adopter dies before the claim.
        orphaned = worker.run("request_export", "7", "started")
        with client.adopt_lock(orphaned["ticket"]):
            worker.call("run_export", orphaned, HELD)
        worker.run("run_export", orphaned)

        # The adoption takes effect, but its response is lost, so the client rolls it back.
        undelivered = worker.run("request_export", "7", "started")
        proxy.hold_replies()
        worker.call("run_export", undelivered, "error")
        proxy.pass_on()
        worker.retry("run_export", undelivered, "error", "work")
        worker.send("finish", "done")


def test_celery_redelivers_until_it_has_exported(server, monkeypatch):
    monkeypatch.setenv("CLAIMLOCK_ENDPOINT", server.endpoint)
    monkeypatch.setitem(sys.modules, "myapp", myapp := Mock(**{"export_account.return_value": None}))
    exec(source("export", "python"), example := {})
    [options] = re.findall("`(acks_late=.*?)`", (ROOT / "docs" / PAGES["export"]).read_text())
    options = eval(f"dict({options})", dict(vars(claimlock)))
    with example["client"] as client:
        example["request_export"]("7")
        [message] = myapp.enqueue.call_args.args
        dead_adopter = client.adopt_lock(message["ticket"])

        @Celery(set_as_current=False).task(bind=True, shared=False, **options)
        def task(self):
            if self.request.retries == 5:
                dead_adopter.release()
            example["run_export"](message)

        task.apply().get()
    myapp.export_account.assert_called_once()


def test_throttle(start):
    node, victim, control, five = start("throttle", "throttle", "throttle_control", "throttle_options")
    blocked = "Zoë" * 100
    for dying, user in ((victim, blocked), (control, "ann")):
        dying.call("maybe_send_digest", user, "work")
        dying.kill()
    start("throttle", **outage())[0].call("maybe_send_digest", "bob", "error")
    node.retry("maybe_send_digest", "ann", "done", "work")  # The control's lease is short.
    node.send("finish", "done")
    for user in (blocked, "ann"):
        node.call("maybe_send_digest", user, "done")
    for _ in range(5):
        five.run("maybe_send_digest", "bob")
    five.call("maybe_send_digest", "bob", "done")
