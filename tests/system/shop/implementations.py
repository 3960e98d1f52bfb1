"""Runs the Python or TypeScript checkout in a process of its own, behind one interface."""

import os
import subprocess
import sys
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import orm  # noqa: F401
from books import DAY, GOOD, HOUR, RETURN_URL
from demo import servers
from rpc import Remote
from support import ROOT, run
from webshop.mailer import HttpMailer
from webshop.provider import StripePayments

HERE = Path(__file__).parent


class Outside(StripePayments):
    """The shop's own provider and mailer. Both workers call them in this process, where a test can intercept them."""

    def __init__(self, url):
        super().__init__(url, servers.API_KEY)
        self.send_receipt = HttpMailer(url, servers.API_KEY).send_receipt
        self.boundaries = []

    def stopped(self, boundary):
        self.boundaries.append(boundary)


@cache
def command(language):
    if language == "python":
        return [sys.executable, HERE / "worker.py"]
    modules = ROOT / "clients/typescript/node_modules"
    bundle = ROOT / "target/tmp/shop-worker.cjs"
    options = ["--bundle", "--platform=node", "--keep-names", f"--tsconfig={HERE}/tsconfig.json", f"--outfile={bundle}"]
    run(modules / ".bin/esbuild", HERE / "worker.mts", *options, env=os.environ | {"NODE_PATH": str(modules)})
    return ["node", bundle]


@contextmanager
def worker(language, database_url, endpoint, outside_port, lease=30, **environment):
    """Runs the shop. Ends with SIGKILL."""
    path = os.pathsep.join(filter(None, [str(ROOT / "examples/shop"), os.environ.get("PYTHONPATH")]))
    with subprocess.Popen(
        [*command(language), database_url, str(outside_port), str(lease)],
        env=os.environ | {"CLAIMLOCK_ENDPOINT": endpoint, "PYTHONPATH": path} | environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        try:
            yield Remote(int(process.stdout.readline()))
        finally:
            process.kill()


class Shop:
    """A worker, as Ann and the scheduler use it."""

    def __init__(self, remote, books):
        self.remote, self.books = remote, books
        self.settle, self.check, self.check_refunds = remote.settle, remote.check, remote.checkRefunds

    def start(self, quote, cart="cart", buyer="ann"):
        return self.remote.start(buyer, cart, quote)["id"]

    def pay(self, id, method=GOOD):
        return self.remote.pay("ann", id, method, RETURN_URL)

    def wait(self, *intervals):
        """Runs the background work after each number of minutes."""
        for minutes in intervals:
            self.books.age(minutes)
            self.remote.check()
            self.remote.resume()

    def outcome(self):
        """Lets two days pass, and returns the numbers of orders and refunds."""
        self.wait(2, 4, 8, HOUR, DAY, DAY)
        return self.books.audit()
