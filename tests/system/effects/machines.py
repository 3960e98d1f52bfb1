"""The machines that the production checklist assumes, on loopback.

Redis, PostgreSQL and Prometheus are real. Their administrators have only a managed service's privileges. A host is a
directory and an address, and stubs replace SSH, systemd and the installation of packages.
"""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import redis
from database import ORDERS, Postgres
from incident import Monitored, Terminal
from provider import Provider
from support import ROOT, free_port, until

from claimlock.testing import find_binary

HOSTS = {"claimlock-1.example.com": "127.0.0.1", "claimlock-2.example.com": "127.0.0.2"}
STUBS = {
    "ssh": """
        while [ "${1#-}" != "$1" ]; do [ "$1" != -o ] || shift; shift; done
        export HOST=${1#*@}; shift; mkdir -p "$SITE/$HOST/etc" "$SITE/$HOST/var/run"
        [ ! -e "$SITE/$HOST/unreachable" ] || exit 255
        exec sh -c "$(printf %s "$*" | sed -E "s#/(etc|var)/#$SITE/$HOST&#g")"
    """,
    "scp": 'cp "$1" "$SITE"',
    "systemctl": """
        cd "$SITE/$HOST"
        case $1 in
            reload) kill -HUP "$(cat ../prometheus-pid)" ;;
            show) cat pid 2>/dev/null || true ;;
            is-active) ! flock --nonblock running true ;;
            stop) kill -KILL "$(cat pid)"; rm pid ;;
            start | restart)
                [ ! -e pid ] || kill -KILL "$(cat pid)"
                exec 9>running; flock 9
                claimlock serve --strict --config etc/claimlock.toml --store-timeout 10s \
                    --grpc-addr "$HOST:$PORT" --http-addr "$HOST:$HTTP_PORT" >log 2>&1 </dev/null &
                echo $! >pid
        esac
    """,
    "sudo": 'shift; exec "$@"',
    "runuser": 'shift 3; exec "$@"',
    "dpkg-deb": '[ "$1" != --extract ] || { mkdir -p "$3/usr/bin"; ln -s "$(command -v claimlock)" "$3/usr/bin"; }',
    "dpkg-query": "exit 1",
    "getent": "",
    "journalctl": "",
    "apt-get": 'for package; do :; done; grep -q contents "$package"',
    "chgrp": "",
    "pip": "",
}
HBA = "COPY (VALUES ('host all postgres all trust'), ('host all all all scram-sha-256')) TO '{}'"
REDIS_ADMIN = "--user admin on >admin ~* &* +@all -config -debug -replicaof"


class Site(Monitored):
    def prepare(self, directory):
        self.directory, self.ports = directory, {"PORT": str(free_port()), "HTTP_PORT": str(free_port())}
        for name in ("bin", "home"):
            (directory / name).mkdir()
        for name, script in STUBS.items():
            (directory / "bin" / name).write_text(f"#!/bin/sh -e\n{script}")
            (directory / "bin" / name).chmod(0o755)
        self.callback(self._stop_instances)
        self._start_postgres()
        self.redis_port = free_port()
        self.primary = self.start_redis(self.redis_port)
        self.provider = self.enter_context(Provider())
        self.callback(self.provider.shutdown)
        (directory / "prometheus-pid").write_text(str(self.start_prometheus(directory, "").pid))
        until(lambda: self.query("vector(1)"))

        path = [directory / "bin", Path(find_binary()).absolute().parent, Path(sys.executable).parent]
        variables = {
            "PATH": ":".join([*map(str, path), os.environ["PATH"]]),
            "SITE": str(directory),
            "PROMETHEUS_CONFIG": str(directory / "prometheus.yml"),
            "PROMETHEUS_URL": f"http://{self._prometheus}",
            "REDIS_URL": f"redis://claimlock:PASSWORD@127.0.0.1:{self.redis_port}",
            "DATABASE_URL": self.database_url,
            "ADMIN_URL": self.admin_url,
            # For doctor on a loaded machine.
            "CLAIMLOCK_STORE_TIMEOUT": "10s",
        }
        self.terminal = Terminal(self, directory / "home", variables | self.ports)

    def _start_postgres(self):
        url = self.enter_context(Postgres()).url
        address = f"127.0.0.1:{urlsplit(url).port}"
        self.admin_url, self.database_url = (
            f"postgres://admin:a@{address}/postgres",
            f"postgresql://shop:s@{address}/shop",
        )
        with psycopg.connect(url, autocommit=True) as db:
            db.execute("CREATE ROLE admin LOGIN CREATEROLE CREATEDB PASSWORD 'a'")
            db.execute("SET ROLE admin; CREATE ROLE shop LOGIN PASSWORD 's'; RESET ROLE")
            db.execute("CREATE DATABASE shop OWNER shop")
            db.execute(HBA.format(db.execute("SHOW hba_file").fetchone()[0]))
            db.execute("SELECT pg_reload_conf()")
        self.connect()
        self.db.execute(ORDERS)

    def start_redis(self, port):
        """Returns the provider's own connection, after the administrator has applied the manual's ACL."""
        directory = self.directory / f"redis-{port}"
        directory.mkdir()
        options = f"--bind 127.0.0.1 --port {port} --appendonly yes --logfile log --repl-diskless-sync-delay 0"
        command = f"redis-server {options} --unixsocket sock --requirepass root --masterauth root {REDIS_ADMIN}"
        self.callback(self.enter_context(subprocess.Popen(command.split(), cwd=directory)).kill)
        until((directory / "sock").exists)
        [acl] = re.findall(r"```\n(ACL SETUSER.*?)```", (ROOT / "docs/deployment.md").read_text(), re.DOTALL)
        with redis.Redis("127.0.0.1", port, username="admin", password="admin") as admin:
            admin.execute_command(*acl.split())
        return self.enter_context(redis.Redis(unix_socket_path=str(directory / "sock"), password="root"))

    def _stop_instances(self):
        for file in self.directory.glob("*/pid"):
            with suppress(ProcessLookupError):
                os.kill(int(file.read_text()), signal.SIGKILL)
            print(file.with_name("log").read_text()[-3000:])
