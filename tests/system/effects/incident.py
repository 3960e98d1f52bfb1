"""An outage of the provider under real Prometheus, for the tests of the CLI and the console."""

import json
import os
import re
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from textwrap import dedent
from urllib.parse import urlsplit

import httpx
from database import ORDERS, SCHEMA
from shop import HTTP, Shop
from support import ROOT, free_port, until

from claimlock.testing import find_binary

MANUAL = "unfinished-payments.md"
RULES = ROOT / "deploy/observability/alerts.yaml"
PAGES = {"ClaimlockCallPending", "ClaimlockFunctionUnfinished"}
# The shipped thresholds apply unchanged, so the rows are made older instead.
TWENTY_MINUTES_PASS = """
UPDATE claimlock_effects SET at = at - interval '20 min', created_at = created_at - interval '20 min';
UPDATE claimlock_resumables SET due_at = due_at - interval '20 min', created_at = created_at - interval '20 min';
"""


def block(page, text):
    """The first code block of an operations page that contains the text."""
    blocks = re.findall(r"```\w+\n(.*?)```", (ROOT / "docs/operations" / page).read_text(), re.DOTALL)
    return dedent(next(each for each in blocks if text in each))


def create_database(postgres):
    """With the manual's roles, which several databases share."""
    ignore_duplicate = r"DO $$ BEGIN \g<0> EXCEPTION WHEN duplicate_object THEN END $$;"
    return postgres.create_database(SCHEMA, ORDERS, re.sub("CREATE ROLE .*", ignore_duplicate, block(MANUAL, "GRANT")))


def login(url, role):
    return urlsplit(url)._replace(netloc=f"claimlock_{role}@127.0.0.1:{urlsplit(url).port}").geturl()


class Terminal:
    """An operator's shell."""

    def __init__(self, shop, directory, environment=None):
        self.directory = directory
        self.environment = environment or os.environ | {
            "PATH": f"{Path(find_binary()).absolute().parent}:{os.environ['PATH']}",
            "CLAIMLOCK_ENDPOINT": shop.server.endpoint,
            "CLAIMLOCK_STEPS_DATABASE_URL": login(shop.database_url, "operator"),
        }

    def run(self, script, code=0):
        """Returns the output and the diagnostics."""
        options = {"cwd": self.directory, "env": self.environment, "stdin": subprocess.DEVNULL, "timeout": 120}
        result = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, **options)
        assert result.returncode == code, result.stdout + result.stderr
        return result.stdout + result.stderr

    def json(self, command):
        return [json.loads(line) for line in self.run(f"{command} 2>/dev/null").splitlines()]

    def follow(self, text, code=0):
        """Runs a block of the manual, and confirms its changes."""
        return self.run(block(MANUAL, text).replace("--reason", "--yes --reason"), code)

    def write(self, name, *lines):
        (self.directory / name).write_text("".join(line + "\n" for line in lines))


class Monitored(Shop):
    def start_prometheus(self, directory, config):
        (directory / "prometheus.yml").write_text("global: {scrape_interval: 1s, evaluation_interval: 1s}\n" + config)
        self._prometheus = f"127.0.0.1:{free_port()}"
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address", self._prometheus]
        process = self.enter_context(subprocess.Popen(["prometheus", *flags], cwd=directory))
        self.callback(process.kill)
        return process

    def query(self, expression):
        """The labels of each series, or None while Prometheus starts."""
        try:
            reply = HTTP.get(f"http://{self._prometheus}/api/v1/query", params={"query": expression})
        except httpx.ConnectError:
            return None
        return [series["metric"] for series in reply.json()["data"]["result"]] if reply.is_success else None

    def pages(self):
        return {each["alertname"] for each in self.query('ALERTS{severity="critical", alertstate="firing"}')}


class Incident(Monitored):
    """50 calls are pending, half of them charged, and 10 requests were killed. `recover` fails, and nobody retries."""

    def stage(self, postgres):
        directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.start(create_database(postgres), directory)
        self.terminal = Terminal(self, directory)
        # The first server has no steps database.
        monitor = "--steps-database-url=shop=" + login(self.database_url, "monitor")
        servers = [self.server, self.start_server(monitor), self.start_server(monitor)]
        job = {"job_name": "claimlock", "static_configs": [{"targets": [server.http_addr for server in servers]}]}
        self.start_prometheus(directory, f"rule_files: [{RULES}]\nscrape_configs: [{json.dumps(job)}]")
        self.resumer = self.start_resumer("python")
        worker = self.start_worker("python", RESUME_DELAY_MS="600000")
        assert worker.retry("normal", runs=1).status_code == 201

        self.provider.unavailable.add("find")
        self.keys = {point: [f"{point}-{n}" for n in range(25)] for point in ("charged", "sending")}
        for point, keys in self.keys.items():
            for key in keys:
                self.provider.fail(key, point, 504)
                assert worker.post(key, runs=1).status_code == 409
        self.keys["killed"] = [f"killed-{n}" for n in range(10)]
        holds = [self.provider.hold(key, "recorded") for key in self.keys["killed"]]
        with ThreadPoolExecutor(10) as threads:
            threads.map(lambda key: worker.post(key, runs=1), self.keys["killed"])
            until(lambda: all(hold.reached.is_set() for hold in holds))
            worker.kill()
        for hold in holds:
            hold.release()

        until(lambda: self.query("claimlock_steps_unfinished_functions == 60"))
        assert (self.pages(), len(self.without_order())) == (set(), 35)
        self.db.execute(TWENTY_MINUTES_PASS)
        until(lambda: self.pages() == PAGES)
        assert self.resumer.resume() == {"finished": 10, "failed": 50}
        assert self.without_order() == self.keys["charged"], "the control: resumers alone cannot finish these"

    def without_order(self):
        return [key for keys in self.keys.values() for key in keys if self.counts(key) == (1, 0)]

    def charges(self):
        """Those of the pending calls. The provider reports the first one late."""
        return [self.provider.charges[key][0] for key in self.keys["charged"]]

    def uncharged_references(self):
        return [self.provider.references[key] for key in self.keys["sending"]]

    def assert_only_the_late_charge_remains(self):
        assert self.resumer.resume() == {"finished": 24, "failed": 0}
        assert self.without_order() == self.keys["charged"][:1]
        until(lambda: self.query("max(claimlock_steps_unfinished_functions) == 1"))
        assert self.query("max(claimlock_steps_pending_calls) == 1")
        assert self.pages() == PAGES

    def assert_resolved(self):
        assert self.resumer.resume() == {"finished": 1, "failed": 0}
        until(lambda: not self.pages())
        counts = {point: set(map(self.counts, keys)) for point, keys in self.keys.items()}
        assert counts == {"charged": {(1, 1)}, "killed": {(1, 1)}, "sending": {(0, 0)}}
        recorded = "SELECT result::json->>'id' FROM claimlock_effects WHERE id = %s"
        assert all(self.column(recorded, charge["reference"]) == [charge["id"]] for charge in self.charges())
