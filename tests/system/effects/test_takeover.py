"""The languages take over each other's work."""

import base64
import itertools
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

from shop import CHECKOUT, SERVICES, WITH_RECEIPT
from support import free_port, until


def test_takeover_with_other_settings(shop, key, tmp_path):
    """Each worker has a rotated encryption key. They spell the tenant and order the request's fields differently."""
    secrets = [f"{name} {base64.b64encode(os.urandom(32)).decode()}\n" for name in SERVICES]
    workers = []
    for index, language in enumerate(SERVICES):
        (tmp_path / language).write_text("".join(secrets[index:] + secrets[:index]))
        server = shop.start_server("--sealing-keys-file", str(tmp_path / language))
        tenant = {"CLAIMLOCK_TENANT": "default"} if index % 2 else {}
        workers.append(shop.start_worker(language, CLAIMLOCK_ENDPOINT=server.endpoint, **tenant))
    for index, (first, second) in enumerate(itertools.permutations(workers, 2)):
        order = f"{key}-{index}"
        failed = first.retry(order, status=500)
        reply = second.retry(order, body='{"item":"tea","cents":4200}')
        assert shop.counts(order) == (1, 1)
        assert failed.json() == reply.json() == shop.effects(order)


def test_languages_resume_each_other(shop, key):
    workers = [shop.start_worker(language) for language in SERVICES]
    for index, (caller, resumer) in enumerate(itertools.permutations(workers, 2)):
        order = f"{key}-{index}"
        shop.provider.fail(order, "committed", 500)
        assert caller.post(order, WITH_RECEIPT, runs=1).status_code == 409
        assert shop.resume(resumer, order) == {"finished": 1, "failed": 0}
        assert caller.retry(order, WITH_RECEIPT, runs=1).json() == shop.effects(order)
        assert len(shop.effects(order)) == 3


def test_pgbouncer_in_transaction_mode(shop, key, tmp_path):
    port, settings = free_port(), tmp_path / "pgbouncer.ini"
    settings.write_text(
        f"[databases]\npostgres = host=127.0.0.1 port={urlsplit(shop.database_url).port} user=postgres\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n"
        "pool_mode = transaction\ndefault_pool_size = 3\nserver_round_robin = 1\n"
    )
    user = ["-u", "postgres"] if os.geteuid() == 0 else []
    pooler = shop.enter_context(subprocess.Popen([shutil.which("pgbouncer") or "/usr/sbin/pgbouncer", *user, settings]))
    shop.callback(pooler.kill)
    url = f"postgresql://postgres@127.0.0.1:{port}/postgres"
    until(lambda: subprocess.run(["pg_isready", "-qd", url]).returncode == 0)
    # node-postgres uses no named prepared statements, which need PgBouncer 1.21.
    worker = shop.start_worker("typescript", DATABASE_URL=url)

    def check(order):
        worker.post(order, status=500)
        assert worker.post(order, f"{CHECKOUT},fence:{order}").json() == shop.effects(order)
        assert shop.counts(order) == (1, 2)
        shop.provider.fail("resumed-" + order, "charged", 500)
        assert worker.post("resumed-" + order, runs=1).status_code == 409
        shop.resume(worker, "resumed-" + order)

    orders = [f"{key}-{index}" for index in range(24)]
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(check, orders))
    assert {shop.counts("resumed-" + order) for order in orders} == {(1, 1)}
