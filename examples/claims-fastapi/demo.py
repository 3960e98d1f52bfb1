"""Sends what a service for insurance claims gets sent, and checks what becomes of it.

$ python3 claims-fastapi/demo.py
"""

from __future__ import annotations

import json
import sys
import tempfile
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
from claimlock import Claimlock
from claimlock import Request as ClaimRequest
from claimlock.outcome import Replay

sys.path.insert(0, str(Path(__file__).parent.parent))
from support.program import Program

PATIENT = "Ada Lovelace"


def claim_for(reference: str, **other: object) -> dict[str, object]:
    return {"payer": "acme-health", "claim_reference": reference, "patient": PATIENT, "amount": 12_500} | other


def run(url: str) -> None:
    def post(key: str, claim: dict[str, object], api_key: str = "key-of-st-mary") -> httpx.Response:
        headers = {"Idempotency-Key": key, "Authorization": f"Bearer {api_key}"}
        return httpx.post(f"{url}/claims", json=claim, headers=headers, timeout=60)

    def books(reference: str) -> dict[str, object]:
        ledger = httpx.get(f"{url}/ledger", headers={"Authorization": "Bearer key-of-st-mary"}).json()
        return next(counts for counts in ledger if counts["reference"] == f"acme-health/{reference}")

    print("a retry gets the answer of before")
    key, reference = str(uuid.uuid4()), "2026-0001"
    first, retry = post(key, claim_for(reference)), post(key, claim_for(reference))
    assert (first.status_code, retry.status_code) == (201, 201), (first.text, retry.text)
    assert first.content == retry.content
    assert first.headers["content-type"] == retry.headers["content-type"]
    assert retry.headers["Idempotency-Replayed"] == "true"
    assert books(reference) == {"reference": f"acme-health/{reference}", "asked": 1, "charged": 1}

    print("and yet Claimlock keeps no patient's name")
    with Claimlock() as client:
        body = json.dumps(claim_for(reference))
        kept = client.begin(ClaimRequest(key, scope="st-mary", operation="POST /claims", json_body=body, on_lease_over="take_over"))
    assert isinstance(kept, Replay), kept
    assert kept.response is not None
    assert PATIENT.encode() not in kept.response.body
    assert json.loads(kept.response.body) == {"claim": first.json()["id"]}

    print("the same claim under another key is paid no second time: that is the constraint")
    again = post(str(uuid.uuid4()), claim_for(reference))
    assert again.content == first.content
    assert books(reference)["charged"] == 1
    conflict = post(str(uuid.uuid4()), claim_for(reference, amount=99))
    assert conflict.status_code == 409
    assert "reference" in conflict.text

    print("another claim under the same key is refused: that is the key")
    assert post(key, claim_for("2026-0002")).status_code == 422

    print("another clinic's key of that name is another key")
    assert post(key, claim_for("2026-0003"), api_key="key-of-riverside").status_code == 201

    print("ten at once are paid once")
    many = str(uuid.uuid4())
    with ThreadPoolExecutor(10) as threads:
        answers = list(threads.map(lambda _: post(many, claim_for("2026-0004")), range(10)))
    for answer in answers:
        assert answer.status_code == 201 or int(answer.headers["Retry-After"]) >= 1, answer.status_code
    assert books("2026-0004") == {"reference": "acme-health/2026-0004", "asked": 1, "charged": 1}


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as folder,
        Program.python("claims-fastapi/app.py", PORT="0", DATABASE=f"{folder}/claims.db") as service,
    ):
        run(service.says("listening on "))
        # uvicorn ends as the signal would have ended it, once it has stopped.
        service.stop()
    print("as it should be")
