"""Follows the production checklist from an empty directory, and tests the promise of its set-up."""

import json
import os
import re
import ssl
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import pytest
from database import SCHEMA_1
from incident import PAGES, TWENTY_MINUTES_PASS, block
from machines import HOSTS, Site
from shop import UNPROTECTED
from support import ROOT, free_port, run, until

PAGE = "production-checklist.md"
APPLICATION = "env $(cat deployment/application/claimlock.env) "
GO_IMPORTS = 'import ("context"; "fmt"; "log"; claimlock "github.com/claimlock/claimlock/clients/go")'


@contextmanager
def deployed(init):
    """Follows steps 1 to 3. Yields the site, and the output of install.sh."""
    # Pytest's directories are too long for a Unix socket.
    with tempfile.TemporaryDirectory() as directory, Site() as site:
        site.prepare(Path(directory))
        terminal = site.terminal
        init = init.replace("init ", "init --port $PORT --http-port $HTTP_PORT ")
        terminal.run(re.sub("|".join(HOSTS), lambda name: HOSTS[name[0]], init))
        terminal.write("claimlock_1.deb", "contents")
        report = terminal.run(block(PAGE, "install.sh"))
        terminal.run("sed s/15s/1s/ deployment/prometheus/claimlock-job.yaml >> ../prometheus.yml")
        terminal.run(block(PAGE, "scp"))
        yield site, report


@pytest.fixture(scope="module")
def site():
    with deployed(block(PAGE, "database.sql")) as (site, report):
        assert report.count("ok    steps: shop") == 2
        until(lambda: site.query("sum(claimlock_steps_check_ok) == 2"))
        yield site


@pytest.fixture(scope="class")
def bare():
    """The deployment without payments, which knows nothing of PostgreSQL."""
    with deployed(block(PAGE, "claimlock init")) as (site, _):
        assert "postgres" not in site.terminal.run("cat deployment/*/claimlock.toml")
        yield site


def variables(site):
    lines = site.terminal.run("cat deployment/application/claimlock.env").split()
    # The Java service takes a password only as a parameter.
    url = site.database_url.replace(":s@", "@") + "?password=s"
    return dict(line.split("=") for line in lines) | {"DATABASE_URL": url}


def start_warm_worker(site, language, **more):
    """A first request loads code and opens connections, which can outlast its 2 s lease on a busy machine."""
    worker, key = site.start_worker(language, **variables(site), **more), uuid4().hex
    until(lambda: worker.post(key, "send:claimed,once:order"), lambda reply: reply.status_code == 201)
    return worker


class TestWithoutPayments:
    """A class, so that this deployment stops before the other starts."""

    def test_smoke_test(self, bare):
        run, script = bare.terminal.run, block(PAGE, "claimlock once").replace("date", "date +%N")
        first, second = re.findall(r"^\d{9}$", run(script), re.MULTILINE)
        assert first == second
        # With --strict, a warning fails too.
        run(APPLICATION + "claimlock doctor --strict")
        for host in HOSTS.values():
            run(f"ssh {host} claimlock doctor --strict --endpoint https://{host}:$PORT --config /etc/claimlock.toml")
        until(lambda: bare.query("count(min_over_time(up[8s]) == 1 and count_over_time(up[8s]) > 5) == 2"))
        # These include pending alerts. ClaimlockAbsent is one until the first scrape.
        assert bare.query('ALERTS or last_over_time(ALERTS{alertname!="ClaimlockAbsent"}[1h])') == []

        run("ssh 127.0.0.1 systemctl stop claimlock")
        until(lambda: bare.query('ALERTS{alertname="ClaimlockDown", severity="critical"}'))
        assert first in run(APPLICATION + script.splitlines()[-1])
        run("ssh 127.0.0.1 systemctl start claimlock")
        until(lambda: bare.query("ALERTS") == [])

    @pytest.mark.parametrize(
        ("text", "file", "command"),
        [
            ("with Claimlock", "app.py", [sys.executable]),
            ("Claimlock.fromEnv", "app.mts", ["node"]),
            ("claimlock.FromEnv", "app.go", ["go", "-C", ROOT / "clients/go", "run"]),
        ],
        ids=["python", "typescript", "go"],
    )
    def test_connect(self, bare, text, file, command):
        terminal, code = bare.terminal, block(PAGE, text)
        terminal.write(file, f"package main\n{GO_IMPORTS}\nfunc main() {{\n{code}}}" if file == "app.go" else code)
        terminal.run(
            f"mkdir -p node_modules/@claimlock; ln -sfn {ROOT}/clients/typescript node_modules/@claimlock/client"
        )
        assert int(run(*command, terminal.directory / file, env=os.environ | variables(bare))) > 0


@pytest.mark.parametrize("language", ["python", "typescript"])
def test_drill(site, key, language):
    terminal, killed, stuck = site.terminal, f"{key}-1", f"{key}-2"
    worker = start_warm_worker(site, language, RESUME_DELAY_MS="60000")
    holds = [site.provider.hold(killed, "charged"), site.provider.hold(stuck, "sending")]
    with ThreadPoolExecutor() as threads:
        threads.map(lambda each: worker.post(each, runs=1), [killed, stuck])
        until(lambda: all(hold.reached.is_set() for hold in holds))
        worker.kill()
    for hold in holds:
        hold.release(504)
    worker = site.start_worker(language, **variables(site))
    until(lambda: site.query("claimlock_steps_unfinished_functions == 2"))
    assert not site.pages() & PAGES
    site.db.execute(TWENTY_MINUTES_PASS)
    until(lambda: worker.resume() and site.unfinished(killed, stuck) == {stuck})
    until(lambda: site.query("max(claimlock_steps_pending_calls) == 1") and site.pages() >= PAGES)

    listing, resolution = block(PAGE, "allow-retry").splitlines()
    [reference] = set(re.findall("[0-9a-f]{32}", terminal.run(listing))) - {key}
    in_flight = listing.replace("steps", "claims").replace("kind call", "state in-flight")
    until(lambda: key not in terminal.run(in_flight))
    terminal.run(resolution.replace("REFERENCE", f"{reference} --yes"))
    until(lambda: not site.pages() & PAGES)
    assert worker.retry(killed, runs=1).json() == site.effects(killed)
    assert [site.counts(each) for each in (killed, stuck)] == [(1, 1), (0, 0)]
    worker.kill()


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
    forget = "claimlock claims resolve job --forget --yes --overwrite --reason test"
    run(APPLICATION + forget, code=77)
    run(f"set -a; . deployment/operator/claimlock.env; claimlock steps ls; {forget}")


@pytest.mark.parametrize(
    ("language", "loss"), [("python", "flush"), ("typescript", "flush"), ("go", "failover"), ("java", "failover")]
)
def test_redis_loses_its_data(site, key, language, loss):
    first, second = (start_warm_worker(site, language) for _ in range(2))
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
