"""Storms the two services that use Claimlock, and one that does not: the first two come through.

$ python3 storm/demo.py
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))
from support.program import Program

RUN_TIME = "8s"


def storm(service: Program, kind: str) -> tuple[int, list[str]]:
    """Its exit code, and what it says."""
    bounds = ["--users", "10", "--spawn-rate", "10", "--run-time", RUN_TIME]
    host = service.says("listening on ")
    command = ["-m", "locust", "-f", "storm/locustfile.py", "--headless", "--skip-log-setup"]
    with Program.python(*command, *bounds, "--service", kind, "--host", host) as locust:
        return locust.ends(), locust.lines


def comes_through(service: Program, kind: str) -> None:
    with service:
        code, lines = storm(service, kind)
    print(next((line for line in lines if line.startswith("storm: ")), "the storm said nothing"))
    assert code == 0, "\n".join(lines)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        print("payments-express")
        payments = Program(["node", "payments-express/server.js"], PORT="0", DATABASE=f"{folder}/payments.db")
        comes_through(payments, "payments")
        print("claims-fastapi")
        claims = Program.python("claims-fastapi/app.py", PORT="0", DATABASE=f"{folder}/claims.db")
        comes_through(claims, "claims")

    print("hand-written")
    with Program(["node", "hand-written/payments.js"], PORT="0") as service:
        code, lines = storm(service, "payments")
        # It has a Redis of its own, which it stops.
        service.stop()
    print(next(line for line in lines if line.startswith("storm: ")))
    assert code == 1, "\n".join(lines)
    assert any(line.startswith("charged twice: ") for line in lines), "\n".join(lines)
    print("as it should be")
