"""`claimlock steps`, and what the server and the other commands say about steps."""

import os
import pty
import shlex
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from database import HISTORY, SCHEMA, SCHEMA_1, SCHEMA_4, Connection, fails
from incident import TWENTY_MINUTES_PASS, Terminal, create_database, login
from shop import CHECKOUT, HTTP, WITH_RECEIPT
from support import until

PAID = """--result '{"id": "ch_1", "reference": "r", "note": "n"}'"""
WITHOUT_DATABASE = 'DATABASE_URL="$CLAIMLOCK_STEPS_DATABASE_URL" env -u CLAIMLOCK_STEPS_DATABASE_URL'


@pytest.fixture(scope="module")
def database_url(postgres):
    return create_database(postgres)


@pytest.fixture(scope="module")
def worker(shop):
    shop.provider.unavailable |= {"find", "inbox"}
    return shop.start_worker("python")


@pytest.fixture
def terminal(shop, tmp_path):
    shop.db.execute("TRUNCATE claimlock_effects, claimlock_resumables, claimlock_audit")
    return Terminal(shop, tmp_path)


@pytest.fixture
def change(terminal):
    return lambda words, code=0: terminal.run(f"claimlock steps {words} --yes --reason 'ticket 88'", code)


@pytest.fixture
def interrupt(shop, worker, terminal, key):
    def interrupt(point="charged", key=key, worker=worker, is_bare=False):
        """Returns the reference of the latest call."""
        shop.provider.fail(key, point, 504)
        assert worker.post(key, WITH_RECEIPT, **({} if is_bare else {"runs": 1})).status_code in (409, 500)
        until(lambda: not terminal.json("claimlock claims ls --all-tenants --state in-flight -o json"))
        return shop.provider.references[key]

    return interrupt


def test_record_and_correct(shop, worker, terminal, change, interrupt, key):
    assert worker.retry("normal", runs=1).status_code == 201
    reference = interrupt()
    assert "types differ" not in change(f"record {reference} {PAID} --dry-run")
    assert "requires a terminal" in terminal.run(f"claimlock steps record {reference} {PAID} --reason r", 2)
    assert shop.is_pending(key)
    assert "types differ" in change(f"record {reference} --result 7")
    assert "--overwrite" in change(f"record {reference} {PAID}", 82)
    change(f"record {reference} {PAID} --overwrite")

    assert worker.resume() == {"finished": 1, "failed": 0}
    assert "already finished: charge recorded, order committed" in change(f"end {reference} --result 0", 82)
    for words in (f"record {reference} --result 8", f"allow-retry {reference} --force"):
        assert "may have acted" in change(words + " --overwrite", 82)
    assert (worker.retry(key, WITH_RECEIPT, runs=1).json()[0]["id"], shop.counts(key)) == ("ch_1", (1, 1))
    [found] = terminal.json(f"claimlock steps get {reference} -o json")
    assert [(each["role"], each["reason"]) for each in found["audit"]] == [("claimlock_operator", "ticket 88")] * 2


def test_a_change_that_cannot_be_audited_is_rolled_back(shop, change, interrupt, key):
    reference = interrupt()
    with Connection.connect(shop.database_url) as other:
        other.execute("LOCK claimlock_audit IN SHARE MODE")
        assert "holds a lock" in change(f"record {reference} {PAID}", 82)
    assert shop.is_pending(key)


@pytest.mark.parametrize("tenant", ["default", "acme"])
def test_retry_is_refused_while_the_worker_can_send(shop, change, key, tenant):
    worker, hold = shop.start_worker("python", CLAIMLOCK_TENANT=tenant), shop.provider.hold(key, "sending")
    with ThreadPoolExecutor() as threads:
        threads.submit(worker.post, key, runs=1)
        try:
            until(hold.reached.is_set)
            shop.db.execute(TWENTY_MINUTES_PASS)
            allow = f"allow-retry {shop.provider.references[key]}"
            assert "claim is in flight, so" in change(allow, 82)
            assert "cannot check" in change(f"{allow} --endpoint http://{shop.server.http_addr}", 82)
            assert "tenant other" in change(f"{allow} --force --tenant other", 82)
            assert "would-apply" in change(f"{allow} --force --dry-run"), "the control"
        finally:
            hold.release()
    assert shop.counts(key) == (1, 1)


def test_a_confirmation_covers_only_the_try_that_was_read(shop, terminal, change, interrupt, key):
    reference = interrupt("sending")
    assert "less than 15 minutes" in change(f"allow-retry {reference}", 82)
    terminal.run("claimlock steps ls --kind call -o json > pending.jsonl")
    change("allow-retry --from pending.jsonl --force")
    shop.db.execute(TWENTY_MINUTES_PASS)
    interrupt("charged")
    assert terminal.json("claimlock steps ls --min-age 15m -o json") == []
    terminal.run(f"claimlock steps ls --kind call -o json > newer.jsonl; echo {reference} > uncharged.txt")
    assert "about try 2" in change("allow-retry --from newer.jsonl --only uncharged.txt --force", 82)
    assert "has changed" in change("allow-retry --from pending.jsonl --force", 82)
    assert "at try 2" in change(f"allow-retry {reference} --force", 82)
    assert (shop.is_pending(key), shop.counts(key)) == (True, (1, 0))


def test_a_later_call_is_sent_again(shop, worker, change, interrupt, key):
    assert "a resumer sends it again" in change(f"allow-retry {interrupt('mailing')} --force")
    worker.resume()
    assert (shop.counts(key), len(shop.provider.mails[key])) == ((1, 1), 1)


@pytest.mark.parametrize(("answer", "advances", "code"), [("y", False, 0), ("n", False, 82), ("y", True, 82)])
def test_end_at_the_prompt(shop, worker, terminal, interrupt, key, answer, advances, code):
    command = ["claimlock", "steps", "end", interrupt("recorded"), "--result", '["refunded"]', "--reason", "refund"]
    keyboard, device = pty.openpty()
    with (
        subprocess.Popen(command, env=terminal.environment, stdin=device, stderr=device) as process,
        open(keyboard, "r+b", buffering=0) as screen,
    ):
        os.close(device)
        shown = b""
        while b"[y/N]" not in shown:
            shown += screen.read(4096)
        assert b"charge recorded" in shown
        if advances:
            interrupt("committed")
        screen.write(answer.encode() + b"\n")
        assert process.wait(60) == code
    shop.resume(worker, key)
    assert shop.counts(key) == (1, int(code != 0))
    assert (worker.retry(key, WITH_RECEIPT, runs=1).json() == ["refunded"]) == (code == 0)


def test_recording_after_the_end_creates_no_order(shop, worker, change, interrupt, key):
    reference = interrupt()
    assert "keeps alerting" in change(f"end {reference} --result null")
    assert "refund it" in change(f"record {reference} {PAID}")
    assert "already ended: charge recorded" in change(f"resume {reference}", 82)
    shop.resume(worker, key)
    assert shop.counts(key) == (1, 0)


def test_resume_after_resumers_gave_up(shop, worker, terminal, interrupt, key):
    interrupt("recorded")
    shop.db.execute("UPDATE claimlock_resumables SET give_up_at = now()")
    shop.resume(worker, key)
    assert "have given up" in terminal.run("claimlock steps ls")
    terminal.follow("steps resume")
    worker.resume()
    assert shop.counts(key) == (1, 1)


@pytest.mark.parametrize(
    ("script", "words", "error"),
    [
        ("claimlock steps ls -o json", "allow-retry --from bad", "list with --kind call"),
        ("cat good; echo '{'", "allow-retry --from bad", "expected the output of"),
        ("cat good; claimlock claims ls -o json", "allow-retry --from bad", "line 2: expected a kind"),
        ("""sed 's/}$/,"result":1}/' good""", "allow-retry --from bad", "it has happened"),
        ("""for n in 1 2; do sed 's/}$/,"result":'$n}/ good; done""", "record --from bad", "two different lines"),
        ("true", "record --from good", 'has no "result"'),
        ("true", "record --from good --result 1", "cannot be used with"),
        ("true", "record $R --result ch_1", "not JSON"),
        ("echo", "allow-retry --from good --only bad", "no references"),
        ("echo Reference,Status; echo $R,charged", "allow-retry --from good --only bad", "line 2: expected"),
    ],
)
def test_invalid_input_changes_nothing(shop, terminal, change, interrupt, key, script, words, error):
    terminal.environment["R"] = interrupt()
    shop.db.execute(TWENTY_MINUTES_PASS)
    terminal.run(f"claimlock steps ls --kind call -o json > good; ({script}) > bad")
    assert error in change(words, 2)
    assert shop.is_pending(key)


def test_bare_steps(shop, worker, terminal, change, interrupt, key):
    reference = interrupt(is_bare=True)
    interrupt("recorded", "no-order", is_bare=True)
    interrupt("recorded", "resumed")
    shop.resume(worker, "resumed")
    assert worker.retry("completed", CHECKOUT).status_code == 201
    shop.db.execute(TWENTY_MINUTES_PASS)
    assert "another user is a new payment" in change(f"record {reference} {PAID}")
    assert terminal.json("claimlock steps ls -o json") == []
    interrupted = terminal.json("claimlock steps ls --kind interrupted --min-age 15m -o json")
    assert [each["key"] for each in interrupted] == [key, "no-order"]


def test_advice_and_lookup_after_the_claim_is_gone(shop, terminal, interrupt, key):
    reference = interrupt()
    assert "call charge: pending" in terminal.run(f"claimlock claims get {key} --scope anna")
    resolve = f"claimlock claims resolve {key} --scope anna --yes --overwrite --reason r"
    for command, expected in [
        (f"{WITHOUT_DATABASE} {resolve} --complete", "steps were not checked"),
        (f"{resolve} --complete --steps-database-url {login(shop.database_url, 'monitor')}", "steps were not checked"),
        (f"{resolve} --complete --steps-database-url a={shop.database_url},b={shop.database_url}", "has 2 URLs"),
        (f"{resolve} --complete", "function checkout is unfinished"),
        (f"{resolve} --forget", "gateway's upstream"),
    ]:
        output = terminal.run(command)
        assert expected in output
        assert "do not create its order by hand, and end it before a refund" in output
    for words in (reference.upper(), f"--key {key} --scope anna"):
        [found] = terminal.json(f"claimlock steps get {words} -o json")
        assert (found["tenant"], found["key"], found["claimState"]) == ("default", key, "absent")
    terminal.run("claimlock steps get " + "0" * 32, 66)


def test_stored_text_stays_text(shop, terminal, interrupt):
    reference, text = interrupt(), "\x9b2J\u202e"
    shop.db.execute("UPDATE claimlock_effects SET key = %s, scope = %s", ["\x1b" + text] * 2)
    shop.db.execute("UPDATE claimlock_resumables SET input = %s", [f'["{text}"]'])
    result = shlex.quote(f'[\n"{text}", 12345678901234567890123]')
    record = f"record {reference} --result {result} --reason '{text}' --yes"
    for words in ["ls", "ls -o json", record + " --dry-run -o json", record, f"get {reference}"]:
        assert not set(terminal.run(f"claimlock steps {words}")) & set("\x1b\x9b\u202e")
    [found] = terminal.json(f"claimlock steps get {reference} -o json")
    assert found["steps"][1]["result"] == [text, 12345678901234567890123]


@pytest.mark.parametrize(("schema", "levels"), [(SCHEMA_4, ["ok"]), (SCHEMA, [])], ids=["4", "latest"])
def test_doctor_mentions_an_optional_upgrade(shop, terminal, create, schema, levels):
    role = "role_" + uuid4().hex
    grants = f"CREATE ROLE {role} LOGIN; GRANT SELECT ON claimlock_backlog TO {role}"
    db = create(schema, grants, "REVOKE EXECUTE ON FUNCTION claimlock_schema_version FROM PUBLIC")
    setting = f"CLAIMLOCK_STEPS_DATABASE_URL=postgresql://{role}@127.0.0.1:{db.info.port}/{db.info.dbname}"
    [report] = terminal.json(f"({setting} claimlock doctor --redis-url {shop.redis_url} -o json || true)")
    found = [(check["check"], check["level"]) for check in report["checks"] if check["check"].startswith("steps")]
    assert found == [("steps", "ok"), *(("steps schema", level) for level in levels)]


def test_doctor_needs_only_counts(shop, terminal, interrupt):
    def doctor(prefix, name="steps"):
        command = f"({prefix} claimlock doctor --redis-url {shop.redis_url} -o json || true)"
        [check] = [check for check in terminal.json(command)[0]["checks"] if check["check"] == name]
        return f"{check['level']} {check['finding']}"

    interrupt()
    monitor = login(shop.database_url, "monitor")
    setting = f"CLAIMLOCK_STEPS_DATABASE_URL=shop={monitor}"
    assert doctor(setting).startswith("ok shop: 1 pending calls and 1 unfinished")
    shop.db.execute(TWENTY_MINUTES_PASS)
    assert doctor(setting).startswith("warn shop: 1 pending")
    assert doctor(setting + "_missing").startswith("fail shop:")
    assert doctor(WITHOUT_DATABASE).startswith("ok not checked")
    assert doctor(setting, "step alerts").startswith("ok not checked")
    terminal.write("config.toml", "[client]", f'steps-database-url = "{monitor}"')
    assert doctor(WITHOUT_DATABASE + " CLAIMLOCK_CONFIG=config.toml", "step alerts").startswith("warn")
    with Connection.connect(monitor, autocommit=True) as db:
        for relation in ("effects", "resumables", "pending", "unfinished", "audit"):
            with fails("42501"):
                db.execute(f"SELECT FROM claimlock_{relation}")


def test_several_databases(shop, postgres, terminal):
    url = postgres.create_database(
        *("CREATE SCHEMA old; SET search_path = old", SCHEMA_1, HISTORY % 100, SCHEMA),
        *("CREATE SCHEMA new; SET search_path = new", SCHEMA),
    )
    # It accepts connections, and never responds.
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        urls = [f"frozen=postgres://u@127.0.0.1:{frozen.getsockname()[1]}/d", f"empty={url}"]
        urls += [f"old={url}?search_path=old,public", f"new={url}?options=-csearch_path%3Dnew"]
        server = shop.start_server("--steps-database-url", ",".join(urls))
        series = ['pending_calls{database="old"} 10', 'pending_calls{database="new"} 0']
        series += ['check_ok{database="frozen"} 0', 'check_ok{database="empty"} 0']
        until(lambda: HTTP.get(f"http://{server.http_addr}/metrics").text, lambda text: all(s in text for s in series))
        assert HTTP.get(f"http://{server.http_addr}/readyz").status_code == 200
        assert terminal.run(f"claimlock once served --endpoint {server.endpoint} -- echo ran") == "ran\n"
    assert "claimlock_steps_check_ok{" not in HTTP.get(f"http://{shop.server.http_addr}/metrics").text

    del terminal.environment["CLAIMLOCK_STEPS_DATABASE_URL"]
    terminal.write("config.toml", "[client]", f'steps-database-url = "{urls[2]}"')
    terminal.environment |= {"CLAIMLOCK_CONFIG": "config.toml", "PGOPTIONS": "-csearch_path=new"}
    [first, *others] = terminal.json("claimlock steps ls -o json")
    assert len(others) == 9
    assert "write order: committed" in terminal.run(f"claimlock steps get {first['reference']}")
    assert "was not found" in terminal.run(f"claimlock steps ls --steps-database-url {url}", 2)


def test_row_security_hides_nothing_silently(postgres, terminal):
    with Connection.connect(url := create_database(postgres)) as db:
        db.execute(HISTORY % 100 + "; ALTER TABLE claimlock_effects ENABLE ROW LEVEL SECURITY")
    assert "row-level security" in terminal.run(f"claimlock steps ls --steps-database-url {login(url, 'operator')}", 77)
