"""Takes insurance claims: POST /claims with an Idempotency-Key files one once, however often it is sent.

$ python3 claims-fastapi/app.py
"""

from __future__ import annotations

import json
import os
import socket
from pathlib import Path
from typing import Any

import uvicorn
from claimlock import Response
from claimlock.asgi import IdempotencyMiddleware, Request
from fastapi import FastAPI, HTTPException
from fastapi import Request as HttpRequest
from pydantic import BaseModel, PositiveInt
from starlette.authentication import AuthCredentials, AuthenticationBackend, AuthenticationError, SimpleUser
from starlette.middleware.authentication import AuthenticationMiddleware
from starlette.responses import JSONResponse

from store import Store

CLINICS = {"key-of-st-mary": "st-mary", "key-of-riverside": "riverside"}

store = Store(os.environ.get("DATABASE", str(Path(__file__).with_name("claims.db"))))
app = FastAPI()


class InsuranceClaim(BaseModel):
    payer: str
    claim_reference: str
    patient: str
    amount: PositiveInt


@app.post("/claims", status_code=201)
def file_claim(form: InsuranceClaim, request: HttpRequest) -> dict[str, Any]:
    clinic = request.user.display_name
    claim = request.state.idempotency
    filed = store.file(form.model_dump() | {"clinic": clinic, "fencing_token": claim.fencing_token})
    # The reference was used before, under another key or by another clinic.
    if (filed["clinic"], filed["patient"], filed["amount"]) != (clinic, form.patient, form.amount):
        raise HTTPException(409, "another claim was filed with this reference")
    return shown(filed)


@app.get("/ledger")
def ledger() -> list[dict[str, object]]:
    """What was paid out: for whoever wants to check."""
    return store.ledger()


def shown(filed: Any) -> dict[str, Any]:
    return {name: filed[name] for name in ("id", "payer", "claim_reference", "patient", "amount")}


def reference_of(response: Response, _request: Request) -> dict[str, int]:
    """What Claimlock keeps in place of the response, in which a patient is named."""
    return {"claim": json.loads(response.body)["id"]}


def response_of(reference: dict[str, int], _request: Request) -> Response:
    """The response again, from our own database."""
    # As FastAPI writes it, so that a replay is the same to the byte.
    again = JSONResponse(shown(store.get(reference["claim"])), 201)
    return Response(201, [("content-type", b"application/json")], bytes(again.body))


class ApiKeys(AuthenticationBackend):
    async def authenticate(self, conn: Any) -> tuple[AuthCredentials, SimpleUser]:
        clinic = CLINICS.get(conn.headers.get("Authorization", "").removeprefix("Bearer "))
        if clinic is None:
            raise AuthenticationError("no such API key")
        return AuthCredentials(), SimpleUser(clinic)


app.add_middleware(
    IdempotencyMiddleware,
    scope=lambda request: request.user.display_name,
    on_lease_over="take_over",  # The database's constraint keeps a second attempt from paying again.
    stored_statuses={201},
    store_as=reference_of,
    restore=response_of,
)
# Added last, so that it is the outermost: the other needs to know who asks.
app.add_middleware(
    AuthenticationMiddleware,
    backend=ApiKeys(),
    on_error=lambda _conn, error: JSONResponse({"detail": str(error)}, 401),
)

if __name__ == "__main__":
    with socket.create_server(("127.0.0.1", int(os.environ.get("PORT", "8082")))) as listener:
        print(f"listening on http://127.0.0.1:{listener.getsockname()[1]}", flush=True)
        uvicorn.Server(uvicorn.Config(app, log_level="warning")).run(sockets=[listener])
