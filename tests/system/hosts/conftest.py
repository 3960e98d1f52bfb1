"""A deployment on the hosts of `hosts.sh`, with the package in dist/."""

import gzip
import json
import os
import re
import shlex
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest
from support import ROOT, daemon, eventually, run

HOSTS = ["one", "two"]
HTTP = httpx.Client(timeout=5, trust_env=False)


class Workstation:
    def __init__(self, directory):
        self.directory = directory
        [package] = (ROOT / "dist").glob("claimlock_*.deb")
        run("dpkg-deb", "--raw-extract", package, directory / "package")
        self.environment = {"PATH": f"{directory}/package/usr/bin:{os.environ['PATH']}"}
        self.run(f"cp {package} current.deb")

    def start(self, script):
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        # A background job inherits an ignored SIGINT, which a shell cannot trap.
        command = ["env", "--default-signal=INT", "sh", "-ec", script]
        return subprocess.Popen(command, cwd=self.directory, env=self.environment, start_new_session=True, **options)

    def run(self, script, code=0):
        process = self.start(script)
        output = process.communicate(timeout=600)[0]
        print(f"$ {script}\n{output}")
        assert process.returncode == code
        return output

    def on(self, host, script):
        return run("ssh", f"root@{host}.test", script)

    def install(self, arguments="", code=0):
        """Runs install.sh, and checks that some instance serves throughout."""
        finished = threading.Event()

        def watch():
            while not finished.wait(0.1):
                assert any(map(self.serves, HOSTS)), "nothing is serving"

        with ThreadPoolExecutor() as threads:
            watching = threads.submit(watch)
            try:
                output = self.run(f"deployment/install.sh {arguments}", code)
            finally:
                finished.set()
        watching.result()
        return output

    def build_package(self, name, version, edit=""):
        """A variant of the current package. The shell script `edit` runs in its root."""
        self.run(f"cp -a package {name}; cd {name}; sed -i 's/^Version:.*/Version: {version}/' DEBIAN/control\n{edit}")
        self.run(f"dpkg-deb -Znone --build {name}")

    def use_released_script(self, name, release="v5"):
        """Writes the install.sh of 0.5.0 or 0.6.0."""
        files = json.loads(gzip.decompress((ROOT / f"tests/compat/{release}/fixtures/init.json.gz").read_bytes()))
        path = self.directory / name
        path.write_text(files["hosts/install.sh"].replace("127.0.0.1:7420", "one.test:7420 two.test:7420"))
        path.chmod(0o700)

    def serves(self, host):
        try:
            return HTTP.get(f"http://{host}.test:7421/readyz").is_success
        except httpx.TransportError:
            return False

    def serving(self):
        return list(filter(self.serves, HOSTS))

    def each(self, script):
        return [self.on(host, script).strip() for host in HOSTS]

    def processes(self):
        return self.each("systemctl show --property InvocationID claimlock")

    def contents(self):
        """Each host's package and files, with their permissions."""
        listing = "find /etc/claimlock* -type f ! -name .history -printf '%p %u %g %m ' -exec sha256sum {} ';' | sort"
        return self.each(f"dpkg-query --show claimlock; cksum /usr/bin/claimlock; {listing}")

    def root(self, host):
        return Path(os.environ["HOSTS_DIR"], host)

    def hold_lock(self, host, file):
        """Locks a file as apt does, until the returned file is closed."""
        held = (self.root(host) / file).open("w")
        os.lockf(held.fileno(), os.F_LOCK, 0)
        return held

    def redis(self, command):
        return run("redis-cli", "-a", "root", *shlex.split(command))


@contextmanager
def redis_server(port):
    options = (
        f"--port {port} --requirepass root --masterauth root --appendonly yes --user claimlock on >secret ~* &* +@all"
    )
    with tempfile.TemporaryDirectory() as directory, daemon("redis-server", *options.split(), cwd=directory) as redis:
        redis.wait_for_log("Ready to accept connections")
        yield


def start_stores(stack, workstation):
    stack.enter_context(redis_server(6379))
    rules = Path(os.environ["HOSTS_DIR"], "pg_hba.conf")
    rules.write_text("host all postgres all trust\nhost all all all scram-sha-256\n")
    command = [ROOT / "tests/system/effects/postgres.sh", f"-h 0.0.0.0 -c fsync=on -c hba_file={rules}"]
    environment = workstation.environment | {"CLAIMLOCK_BIN": "claimlock"}
    postgres = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)
    url = stack.enter_context(postgres).stdout.readline().strip()
    workstation.environment["ADMIN_URL"] = url.replace("127.0.0.1", "stores.test") + "?sslmode=disable"


@pytest.fixture(scope="session")
def installed(tmp_path_factory):
    """An existing deployment: 0.5.0's script has installed an older package, whose unit has Restart=on-failure."""
    if "HOSTS_DIR" not in os.environ:
        pytest.skip("run these with make test-hosts")
    workstation = Workstation(tmp_path_factory.mktemp("workstation"))
    with ExitStack() as stack:
        start_stores(stack, workstation)
        ledger = re.sub("//postgres(.*)/postgres", r"//ledger\1/ledger", workstation.environment["ADMIN_URL"])
        workstation.run(f"""
            psql $ADMIN_URL -c "CREATE ROLE ledger LOGIN PASSWORD 'secret'" -c 'CREATE DATABASE ledger OWNER ledger'
            claimlock init deployment --host one.test,two.test --redis-url redis://claimlock:secret@stores.test \\
                --steps-database-url $ADMIN_URL --ledger-url {ledger.replace("@", ":secret@")}
            psql $ADMIN_URL -f deployment/database.sql
            sed -i 's/^drain-delay = "10s"/drain-delay = "1s"/' deployment/server/claimlock.toml
        """)
        workstation.build_package("older", "0.0.1", "sed -i s/=always/=on-failure/ usr/lib/systemd/system/*")
        workstation.use_released_script("deployment/install.sh")
        workstation.run(
            "deployment/install.sh older.deb; claimlock update-scripts deployment; cp -a deployment original"
        )
        workstation.install("current.deb")
        yield workstation


@pytest.fixture
def site(installed):
    """Both hosts serve the original files with the current package."""
    before = installed.contents()
    yield installed
    installed.run("cp deployment/server/.history original/server; rm -rf deployment copy; cp -a original deployment")
    if installed.serving() != HOSTS or installed.contents() != before:
        installed.run("deployment/install.sh current.deb --allow-store-change --allow-older-copy")
    eventually("both instances to serve", lambda: installed.serving() == HOSTS)
