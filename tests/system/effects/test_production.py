"""Follows the production checklist from an empty directory, and tests the promise of its set-up."""

import json
import os
import re
import signal
import ssl
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from database import SCHEMA_1
from incident import PAGES, TWENTY_MINUTES_PASS, block
from machines import HOSTS, Site
from shop import HTTP, UNPROTECTED
from support import ROOT, free_port, until

PAGE = "production-checklist.md"
APPLICATION = "env $(cat deployment/application/claimlock.env) "


@pytest.fixture(scope="module")
def site():
    # Pytest's directories are too long for a Unix socket.
    with tempfile.TemporaryDirectory() as directory, Site() as site:
        site.prepare(Path(directory))
        terminal = site.terminal
        init = block(PAGE, "claimlock init").replace("init ", "init --port $PORT --http-port $HTTP_PORT ")
        terminal.run(re.sub("|".join(HOSTS), lambda name: HOSTS[name[0]], init))
        terminal.write("claimlock_1.deb", "contents")
        assert terminal.run(block(PAGE, "install.sh")).count("ok    steps: shop") == 2
        terminal.run("sed s/15s/1s/ deployment/prometheus/claimlock-job.yaml >> ../prometheus.yml")
        terminal.run(block(PAGE, "scp"))
        until(lambda: site.query("sum(claimlock_steps_check_ok) == 2"))
        yield site


def test_ten_commands():
    script = "".join(re.findall(r"```sh\n(.*?)```", (ROOT / "docs/operations" / PAGE).read_text(), re.DOTALL))
    assert len(re.findall(r"(?<!\\)\n|&&|\|", script)) == 10


def fastapi(terminal):
    terminal.write("app.py", block(PAGE, "import shop"))
    terminal.write("shop.py", block(PAGE, "def find_charge"))
    return block(PAGE, "uvicorn").strip() + " --timeout-worker-healthcheck 60"


def express(terminal):
    client = ROOT / "clients/typescript"
    terminal.run(f"mkdir -p node_modules/@claimlock; ln -sfn {client} node_modules/@claimlock/client")
    terminal.run(f"ln -sf {client}/node_modules/express {client}/node_modules/pg node_modules")
    terminal.write("app.mjs", block(PAGE, "import express").replace("8000", "process.env.APP_PORT"))
    return "until APP_PORT=8000 node --env-file=deployment/application/claimlock.env app.mjs; do sleep 1; done"


@contextmanager
def serving(terminal, script):
    """Yields the application's port once it accepts requests."""
    port = str(free_port())
    command = ["sh", "-ec", script.replace("8000", port)]
    with subprocess.Popen(command, cwd=terminal.directory, env=terminal.environment, start_new_session=True) as app:
        try:
            terminal.run(f"until curl -s http://127.0.0.1:{port}; do sleep 0.2; done")
            yield port
        finally:
            os.killpg(app.pid, signal.SIGKILL)


@pytest.mark.parametrize("application", [fastapi, express])
def test_drill(site, key, application):
    terminal, killed, stuck = site.terminal, f"{key}-1", f"{key}-2"
    with serving(terminal, application(terminal)) as port:
        url = f"http://127.0.0.1:{port}/checkout"
        payments = block(PAGE, "curl").replace("8000", port).replace("drill", key)
        # 52 is the exit code for an empty reply.
        terminal.run("set +e;" + payments.replace("do ", f"do until curl -s {url}; do sleep 0.2; done; "), code=52)
        until(lambda: site.query("claimlock_steps_unfinished_functions == 2"))
        assert not site.pages() & PAGES
        site.db.execute(TWENTY_MINUTES_PASS)
        until(lambda: site.unfinished(killed, stuck) == {stuck})
        until(lambda: site.query("max(claimlock_steps_pending_calls) == 1") and site.pages() >= PAGES)

        listing, resolution = block(PAGE, "allow-retry").splitlines()
        [reference] = set(re.findall("[0-9a-f]{32}", terminal.run(listing))) - {key}
        in_flight = listing.replace("steps", "claims").replace("kind call", "state in-flight")
        until(lambda: key not in terminal.run(in_flight))
        terminal.run(resolution.replace("REFERENCE", f"{reference} --yes"))
        until(lambda: not site.pages() & PAGES)
        assert HTTP.post(url, json={"cents": 1}, headers={"Idempotency-Key": killed}).json() == {"order": 1}
    assert terminal.run("cat charge-*; rm charge-*") == "1\n"
    assert site.column("SELECT id FROM drill_orders") == [1]
    site.db.execute("DROP TABLE drill_orders")


@pytest.mark.parametrize(
    ("application", "stub", "literal"), [(fastapi, "shop.py", repr), (express, "app.mjs", json.dumps)]
)
@pytest.mark.parametrize("paid", [False, "no", 0])
def test_a_charge_needs_a_boolean_paid(site, key, application, stub, literal, paid):
    terminal, script = site.terminal, application(site.terminal)
    terminal.write(stub, re.sub('(paid"?: )[Tt]rue', rf"\g<1>{literal(paid)}", (terminal.directory / stub).read_text()))
    with serving(terminal, script) as port:
        reply = HTTP.post(f"http://127.0.0.1:{port}/checkout", json={"cents": 3}, headers={"Idempotency-Key": key})
    unfinished = site.unfinished(key)
    site.db.execute("DELETE FROM claimlock_resumables; DROP TABLE IF EXISTS drill_orders")
    assert terminal.run("cat charge-*; rm charge-*") == "3\n"
    if paid is False:
        assert (reply.json(), unfinished) == ({"declined": True}, set())
    else:
        assert (reply.is_success, unfinished) == (False, {key})


@pytest.mark.parametrize(
    ("before", "parameters", "schema"),
    [
        ("CREATE SCHEMA app AUTHORIZATION shop", "?options=-csearch_path%3Dapp", "app"),
        ("CREATE SCHEMA app AUTHORIZATION shop", "?search_path=app", "app"),
        ("CREATE SCHEMA shop AUTHORIZATION shop", "", "shop"),
        (SCHEMA_1 + "; CREATE SCHEMA shop AUTHORIZATION shop", "", "public"),
    ],
    ids=["options", "parameter", "own schema", "tables of another owner"],
)
def test_the_tables_are_where_the_application_looks(site, key, before, parameters, schema):
    run, admin = site.terminal.run, site.admin_url.removesuffix("postgres") + f"shop{key}"
    site.terminal.write("before.sql", before)
    run(f"psql $ADMIN_URL -c 'CREATE DATABASE shop{key}'; psql -v ON_ERROR_STOP=1 {admin} -f before.sql")
    url = site.database_url + key + parameters
    run(f"claimlock init {key} --host a --redis-url $REDIS_URL --steps-database-url '{url}'")
    run(f"psql $ADMIN_URL -f {key}/database.sql;" * 2 + f"claimlock steps ls --config {key}/operator/claimlock.toml")
    assert (
        run(f"psql -At {admin} -c \"SELECT schemaname FROM pg_tables WHERE tablename = 'claimlock_audit'\"")
        == schema + "\n"
    )


def test_access(site):
    run = site.terminal.run
    assert run(APPLICATION + "claimlock once job -- echo secret") == "secret\n"
    assert not any(b"secret" in site.primary.get(key) for key in site.primary.keys("cl:c:*"))
    run(APPLICATION + "env -u CLAIMLOCK_CREDENTIAL_FILE claimlock once job -- true", code=77)
    forget = "claimlock claims resolve job --forget --yes --reason test"
    run(APPLICATION + forget, code=77)
    run(f"set -a; . deployment/operator/claimlock.env; claimlock steps ls; {forget}")


@pytest.mark.parametrize(
    ("language", "loss"), [("python", "flush"), ("typescript", "flush"), ("go", "failover"), ("java", "failover")]
)
def test_redis_loses_its_data(site, key, language, loss):
    variables = dict(line.split("=") for line in site.terminal.run("cat deployment/application/claimlock.env").split())
    # The Java service takes a password only as a parameter.
    variables["DATABASE_URL"] = site.database_url.replace(":s@", "@") + "?password=s"
    first, second = (site.start_worker(language, **variables) for _ in range(2))
    if loss == "failover":
        replica = site.start_redis(free_port())
        replica.replicaof("127.0.0.1", site.redis_port)
        until(lambda: replica.info()["master_link_status"] == "up")
        replica.replicaof("NO", "ONE")
    paid, control, running, killed = (key + name for name in ("paid", "control", "running", "killed"))
    response = first.retry(paid, runs=1).json()
    first.retry(control, UNPROTECTED)
    holds = [site.provider.hold(running, "sending"), site.provider.hold(killed, "charged")]
    with ThreadPoolExecutor() as threads:
        threads.submit(second.retry, running, runs=1)
        threads.submit(first.post, killed, runs=1)
        try:
            until(lambda: all(hold.reached.is_set() for hold in holds))
            first.kill()
            if loss == "flush":
                site.primary.flushall()
            else:
                # The address moves to the replica, which lacks these claims.
                site.primary.config_set("port", 0)
                site.primary.client_kill_filter(user="claimlock")
                replica.config_set("port", site.redis_port)
                site.primary = replica
            operator = "set -a; . deployment/operator/claimlock.env; claimlock data-loss"
            until(lambda: second.post(paid, runs=1).status_code == 429)
            for line in site.terminal.run(f"{operator} ls -o json").splitlines():
                site.terminal.run(f"{operator} acknowledge {json.loads(line)['id']} --reason test")
            until(lambda: second.post(paid, runs=1).status_code != 429)
            assert second.retry(paid, runs=1).json() == response
            assert second.post(running, runs=1).status_code == 409
        finally:
            for hold in holds:
                hold.release()
    second.retry(control, UNPROTECTED)
    site.resume(second, killed)
    second.kill()
    assert [site.counts(each) for each in (paid, running, killed, control)] == [(1, 1), (1, 1), (1, 1), (2, 2)]
    assert not site.unfinished(paid, running, killed)


def test_renewal(site):
    def served():
        return {ssl.get_server_certificate((host, int(site.ports["PORT"]))) for host in HOSTS.values()}

    run, old = site.terminal.run, served()
    run(block("tls.md", "renew-certificate") + "deployment/install.sh")
    assert served() == {run("cat deployment/server/tls.crt")} != old
    run(APPLICATION + "claimlock lock job -- true")


def test_install_keeps_the_secrets_of_a_host(site):
    run, file = site.terminal.run, "../127.0.0.1/etc/claimlock/credentials.toml"
    assert "another deployment" in run(
        "claimlock init other --host 127.0.0.1 --redis-url $REDIS_URL; other/install.sh", 1
    )
    assert "was changed on this host" in run(f"echo '# revoked' >> {file}; deployment/install.sh", 1)
    run(f"grep revoked {file}; cp {file} deployment/server; deployment/install.sh")


def test_install_refuses_a_wrong_password(site):
    run, pids = site.terminal.run, site.terminal.run("cat ../*/pid")
    run("cp -r deployment mistyped; sed -i s/PASSWORD/PASSWROD/ mistyped/server/redis-url")
    assert "NOT UPDATED: 127.0.0.1 127.0.0.2\n" in run("mistyped/install.sh", 83)
    assert run("cat ../*/pid") == pids


def test_install_keeps_the_last_instance_serving(site):
    run, pids = site.terminal.run, site.terminal.run("cat ../*/pid")
    run("touch ../127.0.0.1/unreachable; cp -r deployment edited; echo '# edited' >> edited/server/claimlock.toml")
    try:
        assert "add --allow-outage" in run("edited/install.sh", 255)
    finally:
        run("rm ../127.0.0.1/unreachable")
    assert run("cat ../*/pid") == pids


def test_ledger(site):
    sql = block("../ledger.md", "CREATE DATABASE")
    site.terminal.write("ledger.sql", sql)
    site.terminal.write("control.sql", re.sub("GRANT.*", "", sql).replace("claimlock", "control"))
    run, url = site.terminal.run, site.database_url.replace(":s@", ":PASSWORD@").replace("shop", "claimlock")
    assert "must be" in run("psql -v ON_ERROR_STOP=1 $ADMIN_URL -f control.sql", code=3)
    run("psql -v ON_ERROR_STOP=1 $ADMIN_URL -f ledger.sql")
    run(f"claimlock init ledger --host a --redis-url $REDIS_URL --ledger-url {url}; mv ledger/server 'moved & renamed'")
    assert "V1__claims" in run("claimlock migrate --config 'moved & renamed/claimlock.toml'")
