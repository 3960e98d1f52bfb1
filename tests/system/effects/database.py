"""The application's PostgreSQL, and a proxy that loses its replies."""

import json
import os
import socket
import socketserver
import subprocess
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg
import pytest

ROOT = Path(__file__).parents[3]
_BINARY = os.environ.get("CLAIMLOCK_BIN", ROOT / "target/debug/claimlock")
SCHEMA = subprocess.check_output([_BINARY, "schema"], text=True)
SCHEMA_1 = (ROOT / "tests/compat/v4/schema.sql").read_text()
SCHEMA_2 = (ROOT / "tests/compat/v5/schema.sql").read_text()
SCHEMA_3 = (ROOT / "tests/compat/v6/schema.sql").read_text()
SCHEMA_4 = (ROOT / "tests/compat/v7/schema.sql").read_text()
ORDERS = "CREATE TABLE orders (id serial PRIMARY KEY, key text NOT NULL); CREATE INDEX ON orders (key);"
# As many finished checkouts as the parameter says, over the last 70 days. Ten of their calls are pending.
HISTORY = """
INSERT INTO claimlock_effects (claim, id, scope, key, name, request, result, tries, started_by, used_by, at)
SELECT encode(sha256(n::text::bytea), 'hex'), md5(name || n), 'anna', md5(n::text), name, md5('') || md5(''),
  CASE WHEN name = 'order' OR mod(n, total / 10) > 0 THEN '1' END, (name = 'charge')::int, md5(''), md5(''),
  now() - interval '70 days' * (1 - n::float8 / total) - interval '1 minute'
FROM (SELECT %s::int AS total) AS size, generate_series(1, total) AS n, unnest(ARRAY['charge', 'order']) AS name
"""
# As many resumable functions as the parameter says, which have charged and are due.
DUE = """
WITH claims AS (SELECT md5(n::text) AS claim FROM generate_series(1, %s) AS n), charges AS (
  INSERT INTO claimlock_effects (claim, id, scope, key, name, request, result, tries, used_by)
  SELECT claim, md5(claim), '', claim, 'charge', '', '1', 1, '' FROM claims
)
INSERT INTO claimlock_resumables (id, claim, name, step, input, steps, due_at, give_up_at)
SELECT claim, claim, 'checkout', '{"delay_ms": 60000}', '{}', '{charge}',
  now() - interval '1 hour' * random(), 'infinity'
FROM claims
"""
# The clients' statements, and their numbers of parameters.
STATEMENTS = {"intend": 2, "confirm": 2, "unsent": 2, "withdraw": 1, "record": 4, "begin": 1, "finish": 3}
RUN_STATEMENTS = {"open": 2, "close": 3, "fail": 1}
_ENCRYPTION_REQUESTS = {bytes.fromhex("0000000804d2162f"), bytes.fromhex("0000000804d21630")}


class Postgres(subprocess.Popen):
    def __init__(self):
        super().__init__(
            ROOT / "tests/system/effects/postgres.sh", stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.url = self.stdout.readline().strip()
        assert self.url, "PostgreSQL did not start"

    def command(self, word):
        """`crash` or `start`."""
        print(word, file=self.stdin, flush=True)
        assert self.stdout.readline().strip() == "done", f"PostgreSQL did not {word}"

    def create_database(self, *scripts):
        name = "test_" + uuid4().hex
        with psycopg.connect(self.url, autocommit=True) as db:
            db.execute(f"CREATE DATABASE {name}")
        url = urlsplit(self.url)._replace(path=name).geturl()
        with psycopg.connect(url, autocommit=True) as db:
            for script in scripts:
                db.execute(script)
        return url


class Connection(psycopg.Connection):
    def another(self):
        return self.connect(self.info.dsn, autocommit=True)

    def value(self, query, *parameters):
        return self.execute(query, parameters).fetchone()[0]

    def call(self, function, step, *parameters):
        query = f"SELECT claimlock_{function}(%s{', %s' * len(parameters)})"
        return json.loads(self.value(query, json.dumps(step), *map(str, parameters)))

    def once(self, step, result="1"):
        with self.transaction():
            reply = self.call("begin", step)
            if reply["action"] == "run":
                self.call("finish", step, result, "")
        return reply

    def age(self, step):
        old = "now() - interval '36 days'"
        self.execute(f"UPDATE claimlock_effects SET at = {old}, created_at = {old} WHERE id = %s", [step["id"]])


@contextmanager
def fails(sqlstate, message=None):
    with pytest.raises(psycopg.Error, match=message) as raised:
        yield
    assert raised.value.sqlstate == sqlstate


def instrumented(name):
    """The function first announces itself to the proxy, and then waits while a test holds its advisory lock."""
    count = (STATEMENTS | RUN_STATEMENTS)[name]
    parameters = ", ".join(f"${number}" for number in range(1, count + 1))
    return f"""
    ALTER FUNCTION claimlock_{name} RENAME TO real_{name};
    CREATE FUNCTION claimlock_{name}({", ".join(["text"] * count)}) RETURNS text LANGUAGE plpgsql AS $$
    DECLARE
      point text := '{name} ' || ($1::json->>'key');
    BEGIN
      RAISE NOTICE USING MESSAGE = point;
      PERFORM pg_advisory_xact_lock_shared(hashtext(point));
      RETURN real_{name}({parameters});
    END $$
    """


class LossyProxy(socketserver.ThreadingTCPServer):
    """Cuts the connection on which PostgreSQL sends a notice that a test has named, once.

    reply:   before the statement's reply. An implicit transaction has committed, and an explicit one rolls back.
    commit:  before the reply with which its transaction commits.
    request: at once, while the statement continues in the database.

    After `drop_packets`, the open connections never answer again, and new ones work.
    """

    daemon_threads = True
    request_queue_size = 256

    def __init__(self, database_url):
        super().__init__(("127.0.0.1", 0), _Relay)
        self.target = urlsplit(database_url)
        self.url = self.target._replace(netloc=f"{self.target.username}@127.0.0.1:{self.server_address[1]}").geturl()
        self.faults, self.generation = {}, 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def drop_packets(self):
        self.generation += 1

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class _Relay(socketserver.BaseRequestHandler):
    def handle(self):
        self.generation = self.server.generation
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.server.target.port)) as database:
            for each in (self.request, database):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (start := self.request.recv(8, socket.MSG_WAITALL)) in _ENCRYPTION_REQUESTS:
                self.request.sendall(b"N")
            database.sendall(start)
            threading.Thread(target=self._forward_requests, args=[database], daemon=True).start()
            with database.makefile("rb") as replies:
                self._forward_replies(replies)

    def _forward_requests(self, database):
        with suppress(OSError):
            while data := self.request.recv(65536):
                if self.generation == self.server.generation:
                    database.sendall(data)
        # Also after a reset, or a killed worker's transaction would keep its locks.
        with suppress(OSError):
            database.shutdown(socket.SHUT_WR)

    def _forward_replies(self, replies):
        fault, held = None, b""
        while len(header := replies.read(5)) == 5:
            kind, body = header[:1], replies.read(int.from_bytes(header[1:], "big") - 4)
            if kind == b"N":
                message = next(field[1:] for field in body.split(b"\0") if field.startswith(b"M"))
                fault = fault or self.server.faults.pop(message.decode(), None)
                if fault == "request":
                    return
                continue
            held += header + body
            # ReadyForQuery ends each reply, and is "I" outside a transaction.
            if kind == b"Z" and fault and (fault == "reply" or body == b"I"):
                return
            if kind == b"Z" or not fault:
                self.request.sendall(held)
                held = b""
