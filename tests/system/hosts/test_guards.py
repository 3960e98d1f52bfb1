"""Changes that pass doctor but do harm. A control shows 0.6.0's install.sh rolling them out."""

from contextlib import ExitStack

import pytest
from support import eventually
from test_install import EDIT, REVOKE, unreachable, use_token

from conftest import HOSTS, redis_server

CONFIG, REDIS_URL = "deployment/server/claimlock.toml", "deployment/server/redis-url"
DATABASE_1 = f"sed -i 's#$#/1#' {REDIS_URL}"
PORT_6380 = f"sed -i 's/stores.test.*/stores.test:6380/' {REDIS_URL}"
NO_LEDGER = f"sed -i '/^ledger-url/d' {CONFIG}"
NEW_LEDGER = f"""psql $ADMIN_URL -c 'DROP DATABASE IF EXISTS other' -c 'CREATE DATABASE other OWNER ledger'
    cp original/server/claimlock.toml {CONFIG}; sed -i s/dbname=ledger/dbname=other/ {CONFIG}"""
COPIED_LEDGER = NEW_LEDGER + "; pg_dump ${ADMIN_URL%/*}/ledger | psql -q ${ADMIN_URL%/*}/other"
MEMBER_PORTS = [6381, 6382, 6383]
MEMBERS = ",".join(f"redis://claimlock:secret@stores.test:{port}" for port in MEMBER_PORTS)
QUORUM = f"sed -i '1i lock-quorum-url = \"{MEMBERS}\"' {CONFIG}"
ADD_TOKEN = "claimlock credential new --tenant default --role lock --file {0}/server/credentials.toml --name {1} >token"
ADD_KEY = 'sed -i "1i k2 $(openssl rand -base64 32)" deployment/server/sealing-keys'
NO_TOKEN = "rm deployment/application/token"
COPY = "cp -r deployment copy"
OTHER_CA = """rm -rf ca; claimlock init ca --host one.test,two.test --redis-url redis://unused
    cp ca/server/*.crt ca/server/tls.key deployment/server"""
PAY = "claimlock once --config deployment/application/claimlock.toml {} -- printenv CLAIMLOCK_FENCING_TOKEN"


@pytest.fixture(scope="module", autouse=True)
def spare_redis_servers(installed):
    with ExitStack() as stack:
        for port in [6380, *MEMBER_PORTS]:
            stack.enter_context(redis_server(port))
        yield


def assert_refused(site, directory, *findings):
    before = site.processes(), site.contents()
    output = site.run(f"{directory}/install.sh", 1)
    assert all(text in output for text in (*findings, "Keep clients out until every instance has moved"))
    assert (site.processes(), site.contents()) == before


@pytest.mark.parametrize(
    "change",
    [DATABASE_1, PORT_6380, NEW_LEDGER, COPIED_LEDGER, NO_LEDGER, QUORUM],
    ids=["database", "server", "empty ledger", "copied ledger", "no ledger", "quorum"],
)
def test_a_store_with_other_data_is_refused(site, change):
    site.run(change)
    # A host without files cannot compare, and must not start either.
    site.on("two", "systemctl stop claimlock; mv /etc/claimlock /srv/files")
    try:
        assert "--allow-store-change" in site.run("deployment/install.sh", 1)
        assert site.serving() == ["one"]
    finally:
        site.on("two", "mv -T /srv/files /etc/claimlock; systemctl start claimlock")
    assert_refused(site, "deployment", "--allow-store-change")
    assert "no unacknowledged loss" in site.run("claimlock doctor --config original/server/claimlock.toml || true")


def test_other_names_and_logins_reach_the_same_data(site):
    site.run(f"echo redis://:root@10.77.0.1:6379/0 >{REDIS_URL}; sed -i s/stores.test/10.77.0.1/ {CONFIG}")
    assert "warning" not in site.install()


def test_a_replica_has_the_same_data_only_once_it_replaces_the_primary(site):
    def follow(replica, primary):
        site.redis(f"-p {replica} REPLICAOF 127.0.0.1 {primary}")
        eventually("replication", lambda: "link_status:up" in site.redis(f"-p {replica} INFO replication"))
        site.redis(f"-p {replica} REPLICAOF NO ONE")

    site.run(PORT_6380)
    follow(6380, 6379)
    assert_refused(site, "deployment", "--allow-store-change")
    site.redis("REPLICAOF 127.0.0.1 6380")
    try:
        site.run("deployment/install.sh")
    finally:
        follow(6379, 6380)


def test_an_interrupted_move_away_from_an_unreachable_store(site):
    site.run(PORT_6380)
    site.redis("-p 6380 FLUSHALL")
    site.redis("ACL SETUSER claimlock off")
    try:
        assert_refused(site, "deployment", "--allow-store-change")
        with unreachable("two"):
            assert "Keep clients out" in site.run("deployment/install.sh --allow-store-change --allow-outage", 255)
        site.run("deployment/install.sh --allow-store-change")
    finally:
        site.redis("ACL SETUSER claimlock on")
    assert site.each("grep -c :6380 /etc/claimlock/redis-url") == ["1", "1"]


def test_an_added_ledger_imports_the_claims(site):
    site.run(f"{NO_LEDGER}; {DATABASE_1}; deployment/install.sh --allow-store-change")
    paid = site.run(PAY.format("imported"))
    site.run(NEW_LEDGER)
    for host in reversed(HOSTS):
        assert_refused(site, "deployment", f"{host}.test may keep serving without", "--allow-store-change")
        site.on(host, "systemctl stop claimlock")
    # A host that fails to start must not fall back to serving without the ledger.
    site.on("two", "systemd-run --unit squatter /usr/sbin/sshd -D -p 7420")
    try:
        assert "fail a check: two.test\n" in site.run("deployment/install.sh", 83)
    finally:
        site.on("two", "systemctl stop squatter")
    assert site.each("grep -c dbname=other /etc/claimlock.toml") == ["1", "1"]
    assert site.run(PAY.format("imported")).endswith(paid)


def test_a_lock_quorum(site):
    """A maximum lease below the default breaks locks. With a quorum and a ledger, Redis is only a cache."""
    site.run(f"{QUORUM}; sed -i '1i lock-quorum-max-lease = \"10s\"' {CONFIG}")
    assert "since the restart, a lock" in site.install("--allow-store-change", 83)
    for port in MEMBER_PORTS:
        site.redis(f"-p {port} FLUSHALL")
    site.run(f"sed -i 1s/10s/30s/ {CONFIG}")
    assert "warning: a lock" in site.install("--allow-store-change", 83)
    site.run(f"until claimlock doctor --config {CONFIG} | grep '3 of 3 members'; do sleep 2; done")
    site.install("--allow-store-change")
    site.run(PORT_6380)
    site.install()


def test_binaries_without_store_ids_compare_addresses(site):
    wrapper = """printf '#!/bin/sh\\n[ "$2" != --store-ids ] || exit 2; exec "$0.real" "$@"' >claimlock"""
    site.build_package("released", "0.6.0", f"cd usr/bin; cp -p claimlock claimlock.real; {wrapper}")
    site.run(f"echo redis://:root@stores.test >{REDIS_URL}")
    site.install("released.deb")
    site.run(f"cp original/server/redis-url {REDIS_URL}")
    site.install()
    site.run(DATABASE_1)
    assert_refused(site, "deployment", "--allow-store-change")


@pytest.mark.parametrize(
    ("change", "in_copy", "finding"),
    [
        (REVOKE, "true", "credentials.toml"),
        (REVOKE, "rm copy/server/.history", "credentials.toml is a version that has been replaced"),
        (
            f'{REVOKE}; echo "# $$" >>deployment/server/credentials.toml',
            ADD_TOKEN.format("copy", "diverged"),
            "credentials.toml has been changed from another copy",
        ),
        # As git checkout does, this turns back the files but not the history.
        (ADD_KEY, "cp deployment/server/.history copy/server", "sealing-keys lacks the key"),
    ],
    ids=["revocation", "no history", "diverged", "key"],
)
def test_an_older_copy_is_refused(site, change, in_copy, finding):
    site.run(f"rm deployment/server/.history; {ADD_TOKEN.format('deployment', 'x')}; deployment/install.sh")
    site.run(f"{COPY}; {change}; deployment/install.sh; {in_copy}")
    assert_refused(site, "copy", finding, "--allow-older-copy")


def test_a_revoked_token_stays_revoked(site):
    site.run(f"{ADD_TOKEN.format('deployment', 'leaked')}; deployment/install.sh; {COPY}")
    # A deliberate revert, which one host misses.
    site.run("cp original/server/credentials.toml deployment/server")
    with unreachable("one"):
        site.install(code=255)
    assert_refused(site, "copy", "a token that was revoked")
    site.install()

    site.use_released_script("copy/released.sh", "v6")
    site.run(
        "copy/released.sh; claimlock lock job --config copy/application/claimlock.toml --credential-file token -- true"
    )
    assert_refused(site, "copy", "credentials.toml")
    site.install()
    site.run("claimlock lock job --config copy/application/claimlock.toml --credential-file token -- true", 77)
    site.run("copy/install.sh --allow-older-copy")
    # The released script revokes it this time.
    site.run("cp copy/released.sh deployment; deployment/released.sh")
    assert_refused(site, "copy", "a token that was revoked")
    # Later tests need the hosts' history to end with the original files.
    site.install("--allow-older-copy")


def test_a_checkout_without_history_can_change_and_a_copy_can_revert(site):
    site.run(f'echo "# $$" >>{CONFIG}; rm deployment/server/.history; deployment/install.sh; {COPY}')
    site.run(f"cp original/server/claimlock.toml {CONFIG}; deployment/install.sh")
    assert_refused(site, "copy", "claimlock.toml is a version that has been replaced")


def test_a_change_that_breaks_the_application_stops_at_one_host(site):
    processes = site.processes()
    site.run(f"{OTHER_CA}; {REVOKE}")
    output = site.install(code=83)
    assert "since the restart, a claim" in output
    assert (site.directory / "deployment/application/token").read_text().strip() not in output
    assert site.processes()[1] == processes[1]
    use_token(site, "one", 77)
    use_token(site, "two", 0)


@pytest.mark.parametrize("change", [REVOKE, NO_TOKEN], ids=["revoked", "missing"])
def test_an_unusable_credential_is_only_reported(site, change):
    site.run(f"{EDIT}; {change}")
    assert site.install().count("warning: a claim") == len(HOSTS)


def test_once_works_under_a_low_retention_limit(site):
    site.run(f"sed -i '1i max-retention = \"12h\"' {CONFIG}")
    assert "warning: a claim" not in site.install()
    site.run(PAY.format("default-retention"))
    # The control: a retention that the caller chose is not shortened.
    site.run(PAY.format("own-retention --retention 24h"), 2)


def test_control_the_released_script(site):
    site.use_released_script("deployment/released.sh", "v6")
    site.run(f"{DATABASE_1}; {OTHER_CA}; deployment/released.sh")
    site.run(PAY.format("control"), 69)
