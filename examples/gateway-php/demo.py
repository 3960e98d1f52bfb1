"""Puts an unmodified PHP application behind two gateways, and kills one of them during a storm of duplicates.

$ python3 gateway-php/demo.py
"""

import json
import os
import re
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

sys.path.insert(0, str(Path(__file__).parent.parent))
from support.program import Program, until

CLAIMLOCK = os.environ.get("CLAIMLOCK_BIN", "claimlock")
# As behind a load balancer, both gateways get the same Host.
HEADERS = {"Host": "shop.test", "Authorization": "Bearer sk_test_shoes", "Content-Type": "application/json"}


def gateway(upstream: str) -> Program:
    flags = ["--scope-credential-header", "authorization", "--route", "/v1/charges key=required", "--lease", "3s"]
    return Program([CLAIMLOCK, "gateway", "--listen", "127.0.0.1:0", "--upstream", upstream, *flags])


def charge(url: str, order: str) -> str:
    body = json.dumps({"order": order, "amount": 100}).encode()
    with urlopen(Request(f"{url}/v1/charges", body, HEADERS | {"Idempotency-Key": order})) as response:
        return json.load(response)["id"]


def charges(url: str) -> dict[str, int]:
    with urlopen(Request(f"{url}/ledger", headers=HEADERS)) as response:
        return {row["reference"]: row["charged"] for row in json.load(response)}


def retry(direct: str, first: str, second: str) -> None:
    """Sends one order twice to the application, and another once through each gateway."""
    plain, protected = (os.urandom(8).hex() for _ in range(2))
    assert charge(direct, plain) != charge(direct, plain)
    assert charge(first, protected) == charge(second, protected)
    counts = charges(first)
    print(f"charges after a retry: {counts[plain]} without a gateway, {counts[protected]} with one")
    assert counts == {plain: 2, protected: 1}


def is_uncertain(url: str, order: str) -> bool:
    try:
        charge(url, order)
    except HTTPError as error:
        return json.load(error)["type"].endswith("/uncertain")
    raise AssertionError(f"the retry of order {order} succeeded")


def storm(direct: str, survivor: str, doomed: str, process: Program, ledger: Path) -> None:
    command = ["-m", "locust", "-f", "storm/locustfile.py", "--headless", "--skip-log-setup", "--service", "php"]
    slow = f"slow-{os.urandom(8).hex()}"
    bounds = ["--users", "10", "--spawn-rate", "10", "--run-time", "20s"]
    with Program.python(*command, *bounds, "--host", survivor, "--failing-host", doomed) as locust:
        until("the storm to be under way", lambda: len(charges(direct)) >= 50)
        with ThreadPoolExecutor() as pool:
            # At least this order is charged but has no response yet when its gateway dies.
            pool.submit(charge, doomed, slow)
            until("the slow order to be charged", lambda: slow in ledger.read_text())
            process.kill()
        before = len(charges(direct))
        code = locust.ends()
    print(*(line for line in locust.lines if line.startswith("storm: ")), sep="\n")
    assert code == 0, "\n".join(locust.lines)
    assert len(charges(direct)) > before, "the surviving gateway forwarded nothing"
    until("the interrupted order to be uncertain", lambda: is_uncertain(survivor, slow))
    assert charges(direct)[slow] == 1


if __name__ == "__main__":
    # PHP prints its address on standard error.
    php = ["sh", "-c", "exec php -q -S 127.0.0.1:0 gateway-php/app.php 2>&1"]
    with tempfile.TemporaryDirectory() as directory, Program(php, LEDGER=f"{directory}/ledger") as app:
        upstream = until("PHP to listen", lambda: re.search(r"http://[\d.:]+", "".join(app.lines)))[0]
        with gateway(upstream) as one, gateway(upstream) as other:
            urls = one.says("listening on "), other.says("listening on ")
            retry(upstream, *urls)
            ledger = Path(directory, "ledger")
            ledger.unlink()
            storm(upstream, *urls, other, ledger)
    print("as it should be")
