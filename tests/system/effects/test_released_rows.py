"""Today's clients and server continue what the releases wrote, once their application schema is upgraded."""

import gzip
import json
import os
import subprocess
import tempfile
import time
from pathlib import Path
from uuid import uuid4

import pytest
from collector import Collector
from database import ORDERS, SCHEMA
from shop import HTTP, LEASE, SERVICES, SOURCE, WITH_RECEIPT, Shop
from support import ROOT, until

from claimlock.testing import find_binary, start_claimlock

COMPAT = ROOT / "tests/compat"
# The format version of the release that `RELEASE` in mk/compat.mk names.
LATEST = 7
# The format versions that have each fixture.
VERSIONS = {"steps": [4, 7], "functions": [5, 7], "resends": [6, 7]}
TABLES = ["claimlock_effects", "claimlock_fences", "orders", "claimlock_resumables", "claimlock_audit"]
# How the provider responds to the first attempt, which leaves a step in each state.
STATES = {"finished": ("committed", 500), "pending": ("charged", 504), "unsent": ("sending", 412)}
# The same for a resumable function. A resumer has also failed on "tried", and an operator has resolved "allowed".
FUNCTION_STATES = {
    "charged": ("charged", 504),
    "recorded": ("recorded", 500),
    "tried": ("committed", 500),
    "unsent": ("mailing", 412),
    "allowed": ("mailing", 504),
    "mailed": ("mailed", 504),
}
MONTH_MS, HOUR_MS = "2592000000", "3600000"
# The resend window of a function's calls, and the provider's failures in each of its requests.
RESEND_STATES = {
    "first": (MONTH_MS, [{"sending": 504}]),
    "later": (MONTH_MS, [{"mailing": 504}]),
    # The window starts with the second try, because the first had no effect.
    "restarted": (MONTH_MS, [{"mailing": 412}, {"mailing": 504}]),
    # The first try has charged, but its lookup lagged and the resend had no effect.
    "resent": (MONTH_MS, [{"charged": 504}, {"find": 404, "sending": 412}]),
    # A background resumer has also failed on the first of these, and was killed while it ran the second.
    "postponed": (MONTH_MS, [{"recorded": 500}]),
    "unreported": (MONTH_MS, [{"recorded": 500}]),
    # Since version 7. The resumer that took this one over was killed too.
    "overtaken": (MONTH_MS, [{"recorded": 500}]),
    "expired": (HOUR_MS, [{"mailing": 504}]),
    "unkeyed": (None, [{"mailing": 504}]),
}
# Dates the recording one day ago, so that its functions are due and have not been given up.
MOVE_TIMES = """
WITH shift AS (SELECT now() - interval '1 day' - max(at) AS d FROM claimlock_effects),
  steps AS (
    UPDATE claimlock_effects SET created_at = created_at + d, at = at + d, pending_since = pending_since + d,
      resend_from = resend_from + d, resend_until = resend_until + d
    FROM shift
  ),
  changes AS (UPDATE claimlock_audit SET at = at + d FROM shift)
UPDATE claimlock_resumables SET created_at = created_at + d, due_at = due_at + d, give_up_at = give_up_at + d FROM shift
"""
# Whether a pending call's age counts from the stored time, and not from its creation or its latest try.
AGE_IS_STORED = """
SELECT abs(extract(EPOCH FROM clock_timestamp() - age - pending_since)) < 0.5
FROM claimlock_pending AS p JOIN claimlock_effects USING (id) WHERE p.key = %s
"""
records = pytest.mark.skipif("RECORD" not in os.environ, reason="rewrites a fixture: make compat-fixtures")


@pytest.fixture
def shop(postgres):
    with tempfile.TemporaryDirectory() as directory, Shop() as shop:
        shop.start(postgres.create_database(ORDERS), Path(directory))
        yield shop


def load(version, name):
    return json.loads(gzip.decompress((COMPAT / f"v{version}/fixtures/{name}.json.gz").read_bytes()))


def save(name, fixture):
    (COMPAT / f"v{LATEST}/fixtures/{name}.json.gz").write_bytes(gzip.compress(json.dumps(fixture, indent=1).encode()))


def run(*command, **variables):
    subprocess.run(command, env=os.environ | variables, check=True)


def run_program(shop, language, name):
    # Rust has no typed results.
    if language != "rust":
        variables = {"CLAIMLOCK_ENDPOINT": shop.server.endpoint, "DATABASE_URL": shop.database_url}
        run(COMPAT / "run.sh", language, name, SOURCE / "clients", **variables)


def restore(shop, version, name):
    """Loads the rows into their release's schema, and upgrades it."""
    shop.db.execute((COMPAT / f"v{version}/schema.sql").read_text())
    fixture = load(version, name)
    for table in fixture.keys() & TABLES:
        rows = json.dumps(fixture[table])
        shop.db.execute(f"INSERT INTO {table} SELECT * FROM json_populate_recordset(NULL::{table}, %s)", [rows])
    shop.db.execute("SELECT setval('orders_id_seq', max(id)) FROM orders")
    shop.provider.charges.update(fixture["charges"])
    shop.provider.mails.update(fixture.get("mails", {}))
    shop.db.execute(SCHEMA)
    shop.db.execute(MOVE_TIMES)


def continue_rows(shop, worker):
    for writer in SERVICES:
        for state in STATES:
            key = f"{writer}-{state}"
            earlier = shop.effects(key)
            reply = worker.retry(key)
            assert (reply.status_code, shop.counts(key)) == (201, (1, 1)), f"{key}: {reply.text}"
            assert "Idempotency-Replayed" not in reply.headers
            assert reply.json() == shop.effects(key)
            assert reply.json()[: len(earlier)] == earlier

        # One row for the lock, and a higher token in it, show that both versions fence each other.
        tokens = "SELECT token FROM claimlock_fences WHERE resource = %s"
        [before] = shop.column(tokens, writer)
        assert worker.retry(f"{writer}-next", f"fence:{writer}").status_code == 201
        [after] = shop.column(tokens, writer)
        assert after > before


@pytest.mark.parametrize("language", SERVICES)
@pytest.mark.parametrize("version", VERSIONS["steps"])
def test_rows_are_continued(shop, version, language):
    restore(shop, version, "steps")
    worker = shop.start_worker(language)
    continue_rows(shop, worker)
    for key in keys("rerun") if version >= 7 else []:
        assert shop.column(AGE_IS_STORED, key) == [True], key
        assert (worker.retry(key, rerun_after=HOUR_MS).status_code, shop.counts(key)) == (201, (1, 1)), key
    run_program(shop, language, "steps")


def keys(*endings):
    return [f"{writer}-{ending}" for writer in SERVICES for ending in endings]


def assert_retry_finishes(shop, worker, key, **options):
    reply = worker.retry(key, WITH_RECEIPT, **options)
    assert (reply.status_code, reply.json()) == (201, shop.effects(key)), key
    assert (shop.counts(key), len(shop.provider.mails[key])) == ((1, 1), 1), key


def finish_functions(shop, worker):
    retried, resumed = (keys(*(f"{state}-{how}" for state in FUNCTION_STATES)) for how in ("retried", "resumed"))
    # The provider never received these charges, so only an operator can decide.
    stuck = keys("sending")
    assert shop.unfinished(*retried, *resumed) == {*retried, *resumed}
    for key in retried:
        assert_retry_finishes(shop, worker, key, runs=1)
    assert worker.resume() == {"finished": len(resumed), "failed": len(stuck)}
    assert shop.unfinished(*retried, *resumed, *stuck) == set(stuck)
    assert {shop.counts(key) for key in stuck} == {(0, 0)}
    shop.provider.visits.clear()
    for key in resumed + keys("finished"):
        assert_retry_finishes(shop, worker, key, runs=1)
    assert not shop.provider.visits, "a function with a result ran again"


@pytest.mark.parametrize("language", SERVICES)
@pytest.mark.parametrize("version", VERSIONS["functions"])
def test_functions_are_finished(shop, version, language):
    restore(shop, version, "functions")
    finish_functions(shop, shop.start_worker(language))
    run_program(shop, language, "functions")


@pytest.mark.parametrize("language", SERVICES)
def test_latest_schema_needs_no_upgrade(shop, language):
    shop.db.execute((COMPAT / f"v{LATEST}/schema.sql").read_text())
    assert_retry_finishes(shop, shop.start_worker(language), "new", runs=1)


def start_background_resumer(shop, language):
    return shop.start_resumer(language, RESEND_WITHIN_MS=MONTH_MS, RESUME_DELAY_MS="50", STOP_TIMEOUT_MS="60000")


@pytest.mark.parametrize("language", SERVICES)
@pytest.mark.parametrize("version", VERSIONS["resends"])
def test_calls_are_resent_only_within_their_window(shop, version, language):
    restore(shop, version, "resends")
    worker = shop.start_worker(language, RESEND_WITHIN_MS=MONTH_MS)
    resumed, stuck = keys("later", "restarted", "resent", "postponed", "unreported"), keys("expired", "unkeyed")
    if version >= 7:
        resumed += keys("overtaken")
    everything = [*resumed, *stuck, *keys("first")]
    assert shop.unfinished(*everything) == set(everything)
    resumer = start_background_resumer(shop, language)
    until(lambda: shop.column("SELECT key FROM claimlock_unfinished WHERE due_at < now()"), lambda due: not due)
    assert HTTP.post(resumer.url + "/stop").is_success
    assert shop.unfinished(*everything) == {*stuck, *keys("first")}
    assert {shop.counts(key) for key in keys("first")} == {(0, 0)}

    for key in resumed + keys("first", "finished"):
        assert_retry_finishes(shop, worker, key, runs=1)
    for key in keys("bare"):
        assert_retry_finishes(shop, worker, key)
    for key in stuck:
        assert (worker.post(key, WITH_RECEIPT, runs=1).status_code, shop.provider.mails[key]) == (409, []), key
        assert shop.provider.visits.pop(key).count("inbox") == 2, (
            "the resumer and the retry must both have looked it up"
        )

    rows = load(version, "resends")["claimlock_resumables"]
    traces = {row["step"]["key"]: row["step"]["traceparent"] for row in rows}
    query = "SELECT traceparent FROM claimlock_effects WHERE key = %s AND name = 'resumable:checkout'"
    for key in resumed:
        assert shop.column(query, key) == [traces[key]], key


def restore_deployments(shop, version, root):
    for name, text in load(version, "init").items():
        text = text.replace("recorded_database", shop.db.info.dbname).replace("port=1&", f"port={shop.db.info.port}&")
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch(0o600)
        (root / name).write_text(text.replace("redis://127.0.0.1:1", shop.redis_url))
    # The CAs get new dates, so that the fixture never expires. Their names, keys and extensions stay the same.
    for deployment in root.iterdir():
        for path in deployment.rglob("ca.crt"):
            run("openssl", "x509", "-in", path, "-signkey", deployment / "ca/ca.key", "-days", "3650", "-out", path)
        run(find_binary(), "renew-certificate", deployment)


# The suite is selected by language.
@pytest.mark.parametrize("language", ["python"])
@pytest.mark.parametrize(
    ("version", "rows"), [(each, name) for name in ("functions", "resends") for each in VERSIONS[name]]
)
def test_init_directory_still_works(shop, tmp_path, language, version, rows):
    restore_deployments(shop, version, tmp_path)
    hosts = tmp_path / "hosts"
    run("psql", "--no-psqlrc", shop.database_url, "--file", hosts / "database.sql")
    run("redis-cli", "-s", shop.redis_url.removeprefix("unix://"), "CONFIG", "SET", "appendonly", "yes")
    checked = f'claimlock_steps_check_ok{{database="{shop.db.info.dbname}"}} 1'
    restore(shop, version, rows)
    with start_claimlock(flags=["--config", str(hosts / "server/claimlock.toml"), "--drain-delay=0s"]) as server:
        until(lambda: HTTP.get(f"http://{server.http_addr}/metrics").text, lambda text: checked in text)
        endpoint = {"CLAIMLOCK_ENDPOINT": f"https://{server.grpc_addr}"}
        lines = (hosts / "application/claimlock.env").read_text().replace("/srv", str(tmp_path)).splitlines()
        worker = shop.start_worker(language, **dict(line.split("=") for line in lines) | endpoint)
        assert worker.retry(uuid4().hex, runs=1).status_code == 201
        operator = {"CLAIMLOCK_CONFIG": hosts / "operator/claimlock.toml"}
        run(COMPAT / "run.sh", "cli", rows, SOURCE / "clients", **operator, **endpoint)

    (hosts / "prometheus/reload.sh").unlink(missing_ok=True)
    run(find_binary(), "update-scripts", hosts)
    assert (hosts / "prometheus/reload.sh").exists()
    assert "127.0.0.1:7420" in (hosts / "install.sh").read_text()


def dump(shop):
    rows = {table: shop.column(f"SELECT to_json(row) FROM {table} AS row") for table in TABLES}
    return rows | {"charges": shop.provider.charges, "mails": shop.provider.mails}


def rerun_call(shop, worker, key):
    """Leaves a pending call whose first try had no effect, and whose second was run again."""
    for status in (412, 504, 504):
        shop.provider.fail(key, "sending", status)
        assert not worker.post(key, rerun_after=LEASE * 1000).is_success
        time.sleep(LEASE + 0.1)
    assert shop.column("SELECT tries FROM claimlock_pending WHERE key = %s", key) == [3]


@records
def test_record_steps(shop):
    shop.db.execute(SCHEMA)
    for language in SERVICES:
        worker = shop.start_worker(language)
        for state, fault in STATES.items():
            key = f"{language}-{state}"
            shop.provider.fail(key, *fault)
            assert not worker.post(key).is_success
            assert (shop.is_pending(key), any(shop.counts(key))) == (state == "pending", state != "unsent")
        assert worker.post(f"{language}-fenced", f"fence:{language}").status_code == 201
        rerun_call(shop, worker, f"{language}-rerun")
        run_program(shop, language, "steps")

    # Tokens follow the clock. Earlier ones also suit a machine whose clock is behind this one.
    shop.db.execute("UPDATE claimlock_fences SET token = token / 2")
    save("steps", dump(shop))


@records
def test_record_functions(shop):
    shop.db.execute(SCHEMA)
    faults = {f"{state}-{how}": fault for state, fault in FUNCTION_STATES.items() for how in ("retried", "resumed")}
    allowed = []
    for language in SERVICES:
        worker = shop.start_worker(language)
        assert worker.retry(f"{language}-finished", WITH_RECEIPT, runs=1).status_code == 201
        for state, fault in (faults | {"sending": ("sending", 504)}).items():
            key = f"{language}-{state}"
            shop.provider.fail(key, *fault)
            assert worker.post(key, WITH_RECEIPT, runs=1).status_code == 409
            if state.startswith("tried"):
                shop.provider.fail(key, *fault)
                assert shop.resume(worker, key) == {"finished": 0, "failed": 1}
            elif state.startswith("allowed"):
                allowed.append(shop.provider.references[key])
        run_program(shop, language, "functions")

    # This makes the functions due, so it follows the resumers.
    for reference in allowed:
        flags = ["--force", "--yes", "--reason=not sent", "--steps-database-url", shop.database_url]
        shop.cli("steps", "allow-retry", reference, *flags).check_returncode()
    shop.db.execute("UPDATE claimlock_audit SET operator = 'operator@host'")
    save("functions", dump(shop))


def interrupt_functions(shop, workers, language):
    for state, (window, requests) in RESEND_STATES.items():
        key = f"{language}-{state}"
        for faults in requests:
            for point, status in faults.items():
                shop.provider.fail(key, point, status)
            assert workers[window].post(key, WITH_RECEIPT, runs=1).status_code == 409
            shop.lose_redis()

    postponed, unreported, overtaken = (f"{language}-{state}" for state in ("postponed", "unreported", "overtaken"))
    shop.provider.fail(postponed, "committed", 500)
    shop.make_due(postponed)
    is_reported = "SELECT tries > 0 AND step->'is_unreported' IS NULL FROM claimlock_resumables WHERE step->>'key' = %s"
    for held in ([unreported, overtaken], [overtaken]):
        holds = [shop.provider.hold(key, "committed") for key in held]
        shop.make_due(*held)
        resumer = start_background_resumer(shop, language)
        for hold in holds:
            until(hold.reached.is_set)
        until(lambda: shop.column(is_reported, postponed) == [True])
        resumer.kill()
        for hold in holds:
            hold.release(500)
    assert shop.column("SELECT step->>'taken_over_at' FROM claimlock_resumables WHERE step->>'key' = %s", overtaken)[0]


@records
def test_record_resends(shop):
    shop.db.execute(SCHEMA)
    collector = shop.enter_context(Collector())
    for language in SERVICES:
        tracing = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": collector.grpc_url if language == "rust" else collector.http_url,
            "NODE_OPTIONS": f"--import={SOURCE}/clients/typescript/dist/conformance/tracing.js",
        }
        workers = {each: shop.start_worker(language, RESEND_WITHIN_MS=each, **tracing) for each in (MONTH_MS, HOUR_MS)}
        workers[None] = shop.start_worker(language, **tracing)
        for worker in workers.values():
            assert_retry_finishes(shop, worker, f"{language}-finished", runs=1)
        shop.provider.fail(f"{language}-bare", "sending", 504)
        assert workers[MONTH_MS].post(f"{language}-bare", WITH_RECEIPT).status_code == 409
        interrupt_functions(shop, workers, language)
        for worker in workers.values():
            worker.kill()
    save("resends", dump(shop))


@records
def test_record_init(tmp_path):
    database = "--steps-database-url=postgres://postgres@127.0.0.1:1/recorded_database"
    for name, flag, redis in (("hosts", "--host=127.0.0.1", "127.0.0.1:1"), ("helm", "--kubernetes=shop", "redis")):
        run(find_binary(), "init", tmp_path / name, flag, database, f"--redis-url=redis://{redis}")
    files = {str(path.relative_to(tmp_path)): path for path in sorted(tmp_path.rglob("*")) if path.is_file()}
    save("init", {name: path.read_text().replace(str(tmp_path), "/srv") for name, path in files.items()})
