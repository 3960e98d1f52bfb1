"""A deployment of the checkout services that README.md specifies."""

import os
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import psycopg
from provider import Provider
from support import ROOT, free_port, until

from claimlock.testing import find_binary, start_claimlock

LEASE = 2
BODY = '{"cents": 4200, "item": "tea"}'
CHECKOUT = "send:claimed,call:charge,send:recorded,once:order,send:committed"
WITH_RECEIPT = CHECKOUT + ",mail:receipt,send:returned"
UNPROTECTED = "send:claimed,send:charge,send:recorded,insert:,send:committed"
# CHECKOUT_ROOT selects the services of a released version.
SOURCE = Path(os.environ.get("CHECKOUT_ROOT", ROOT))
_SCRIPTS = "bundled" if SOURCE == ROOT else "conformance"
SERVICES = {
    "python": [sys.executable, SOURCE / "clients/python/conformance/checkout.py"],
    "typescript": ["node", SOURCE / f"clients/typescript/dist/{_SCRIPTS}/checkout.js"],
    "go": [SOURCE / "target/go/checkout"],
    "java": [SOURCE / "clients/java/conformance/run.sh", "Checkout"],
    "rust": [os.environ.get("RUST_CHECKOUT", ROOT / "target/debug/claimlock-rust-checkout")],
}
MAKE_DUE = """
UPDATE claimlock_resumables SET due_at = now()
WHERE id IN (SELECT id FROM claimlock_resumables WHERE step->>'key' = ANY (%s) FOR UPDATE SKIP LOCKED)
"""
HTTP = httpx.Client(timeout=60, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))


class Worker:
    def __init__(self, command, environment, log=None):
        self.process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=log, text=True)
        line = self.process.stdout.readline()
        assert line.startswith("listening on"), f"{command} did not start: {line}"
        self.url = line.split()[-1]
        threading.Thread(target=self._forward_output, daemon=True).start()

    def _forward_output(self):
        with self.process.stdout:
            print(self.process.stdout.read(), end="")

    def post(self, key, steps=CHECKOUT, body=BODY, **options):
        """Returns None if the connection fails."""
        headers = {"Idempotency-Key": key, "Content-Type": "application/json", "X-User": "anna", "X-Steps": steps}
        headers |= {"X-" + name.replace("_", "-"): str(value) for name, value in options.items()}
        with suppress(httpx.NetworkError, httpx.RemoteProtocolError):
            return HTTP.post(self.url + "/checkout", content=body, headers=headers)

    def retry(self, key, *arguments, **options):
        """Retries for as long as the response says to."""
        return until(lambda: self.post(key, *arguments, **options), lambda reply: "Retry-After" not in reply.headers)

    def resume(self):
        """Returns the counts, or None if the connection or the database fails."""
        with suppress(httpx.NetworkError, httpx.RemoteProtocolError):
            reply = HTTP.post(self.url + "/resume")
            return reply.json() if reply.is_success else None

    def kill(self):
        self.process.kill()
        self.process.wait()


class Shop(ExitStack):
    def start(self, database_url, directory):
        self.database_url, self._directory = database_url, directory
        self.redis_url = f"unix://{directory}/redis.sock"
        self.connect()
        self.provider = self.enter_context(Provider())
        self.callback(self.provider.shutdown)
        self._start_redis()
        self.callback(self._kill_redis)
        self.server = self.start_server()

    def connect(self):
        self.db = self.enter_context(psycopg.connect(self.database_url, autocommit=True))

    def _start_redis(self):
        arguments = ["--port", "0", "--unixsocket", "redis.sock", "--save", "", "--logfile", "redis.log"]
        self._redis = subprocess.Popen(["redis-server", *arguments], cwd=self._directory)
        until((self._directory / "redis.sock").exists)

    def _kill_redis(self):
        self._redis.kill()
        self._redis.wait()
        (self._directory / "redis.sock").unlink()

    def lose_redis(self):
        self._kill_redis()
        self._start_redis()
        until(lambda: self.cli("claims", "ls").returncode == 0)

    def start_server(self, *flags):
        server = self.enter_context(start_claimlock(flags=["--redis-url", self.redis_url, *flags]))
        # It listens before its first check of Redis, and until then reports that it is not serving.
        until(lambda: HTTP.get(f"http://{server.http_addr}/readyz").is_success)
        return server

    def start_worker(self, language, command=None, log=None, **variables):
        defaults = {
            "CLAIMLOCK_ENDPOINT": variables.get("CLAIMLOCK_ENDPOINT") or self.server.endpoint,
            "DATABASE_URL": self.database_url,
            "PROVIDER_URL": self.provider.url,
            # Most tests choose when a function is due.
            "RESUME_DELAY_MS": "3600000",
            "PYTHONPATH": str(SOURCE / "clients/python/src"),
        }
        worker = Worker(command or SERVICES[language], os.environ | defaults | variables, log)
        self.callback(worker.kill)
        return worker

    def start_resumer(self, language, **variables):
        """It cannot reach Claimlock."""
        own = {"PROVIDER_URL": self.provider.url + "/resumer", "CLAIMLOCK_ENDPOINT": f"http://127.0.0.1:{free_port()}"}
        return self.start_worker(language, **own | variables)

    def make_due(self, *keys):
        self.db.execute(MAKE_DUE, [list(keys)])

    def resume(self, resumer, *keys):
        self.make_due(*keys)
        return resumer.resume()

    def unfinished(self, *keys):
        return set(self.column("SELECT key FROM claimlock_unfinished WHERE key = ANY (%s)", list(keys)))

    def cli(self, *arguments):
        command = [find_binary(), *arguments, "--endpoint", self.server.endpoint]
        return subprocess.run(command, capture_output=True, text=True)

    def forget(self, key):
        """Waits for a live lease to expire."""
        arguments = ["claims", "resolve", key, "--scope", "anna", "--forget", "--yes", "--overwrite"]
        until(lambda: self.cli(*arguments, "--reason", "test"), lambda result: result.returncode == 0)

    def column(self, query, *parameters):
        return [row[0] for row in self.db.execute(query, parameters)]

    def is_pending(self, key):
        return bool(self.column("SELECT id FROM claimlock_pending WHERE key = %s", key))

    def orders(self, key):
        return [{"order": each} for each in self.column("SELECT id FROM orders WHERE key = %s ORDER BY id", key)]

    def effects(self, key):
        """What really happened, in the form of a checkout's response."""
        return self.provider.charges[key] + self.orders(key) + self.provider.mails[key]

    def counts(self, key):
        return len(self.provider.charges[key]), len(self.orders(key))
