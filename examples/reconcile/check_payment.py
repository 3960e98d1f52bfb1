#!/usr/bin/env python3
"""Decides about one uncertain claim, for `claimlock claims reconcile`."""

import base64
import json
import sys
from pathlib import Path
from typing import Any


def find_charge(request_id: str) -> dict[str, Any] | None:
    """Replace this with your provider's API. Raise on errors, so that the claim is left alone."""
    charges: dict[str, dict[str, Any]] = json.loads(Path(__file__).with_name("charges.json").read_text())
    return charges.get(request_id)


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def decide(claim: dict[str, Any]) -> dict[str, Any]:
    request_id = base64.b64decode(claim["checkpoint"]).decode().strip()
    if not request_id:
        return {"resolution": "skip", "reason": "no request ID was saved"}
    charge = find_charge(request_id)
    if charge is None or charge["status"] == "failed":
        return {"resolution": "forget", "reason": f"{request_id} was not charged"}
    if charge["status"] != "succeeded":
        return {"resolution": "skip", "reason": f"{request_id} is {charge['status']}"}
    response = {
        "status": 201,
        "headers": [{"name": "content-type", "value": encode("application/json")}],
        "body": encode(json.dumps({"charge": charge["id"]})),
    }
    return {"resolution": "complete", "reason": f"charged as {charge['id']}", "response": response}


if __name__ == "__main__":
    json.dump(decide(json.load(sys.stdin)), sys.stdout)
