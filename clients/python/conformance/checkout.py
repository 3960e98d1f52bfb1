"""The checkout service of tests/effects/README.md, on FastAPI and psycopg."""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import httpx
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from psycopg import AsyncConnection
from psycopg_pool import AsyncConnectionPool

from claimlock import NOT_FOUND, AsyncClaimlock, CallPending, NoEffect
from claimlock.asgi import AsyncHandle, IdempotencyMiddleware
from claimlock.http import Event
from orders_server import serve_asgi

LEASE = 2.0
STARVATION_TIMEOUT = int(os.environ.get("STARVATION_TIMEOUT_MS", 0)) / 1000 or None

client = AsyncClaimlock()
pool = AsyncConnectionPool(
    os.environ["DATABASE_URL"],
    min_size=1,
    max_size=int(os.environ.get("POOL_SIZE", 20)),
    # Restarts the reconnection backoff, which would otherwise grow to many seconds.
    reconnect_timeout=1,
    reconnect_failed=AsyncConnectionPool.check,
    open=False,
)
provider = httpx.AsyncClient(
    base_url=os.environ["PROVIDER_URL"], timeout=None, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0)
)


async def send(key: str, path: str, reference: str = "") -> Any:
    response = await provider.post(path, params={"key": key, "reference": reference})
    if response.status_code == 404:
        return NOT_FOUND
    if response.status_code == 412:
        raise NoEffect("the provider did nothing")
    return response.raise_for_status().json()


async def insert(tx: AsyncConnection, key: str) -> dict[str, int]:
    cursor = await tx.execute("INSERT INTO orders (key) VALUES (%s) RETURNING id", [key])
    [(order,)] = await cursor.fetchall()
    return {"order": order}


async def place_order(key: str, tx: AsyncConnection) -> dict[str, int]:
    await send(key, "begun")
    order = await insert(tx, key)
    await send(key, "written")
    return order


async def perform(claim: AsyncHandle, action: str, rerun_after: float | None, held: AsyncExitStack) -> object:
    kind, _, name = action.partition(":")
    key = claim.key
    match kind:
        case "send":
            await send(key, name)
            return None
        case "reference":
            return claim.reference(name)
        case "call":
            run, recover = partial(send, key, "charge"), partial(send, key, "find")
            return await claim.call_once(
                pool, name, run=run, recover=recover, rerun_after=rerun_after, starvation_timeout=STARVATION_TIMEOUT
            )
        case "once":
            async with pool.connection() as tx:
                order = await claim.once(tx, name, partial(place_order, key))
                await send(key, "finished")
                return order
        case "insert":
            async with pool.connection() as tx:
                return await insert(tx, key)
        case "hold":
            await held.enter_async_context(pool.connection())
            return None
        case "fence":
            async with client.lock(name, lease=LEASE, cancel_on_loss=False) as lock:
                await send(key, "locked")
                async with pool.connection() as tx:
                    await lock.fence(tx)
                    return await insert(tx, key)
    raise ValueError(f"unknown action {action!r}")


async def perform_all(claim: AsyncHandle, actions: list[str], rerun_after: float | None) -> list[object]:
    async with AsyncExitStack() as held:
        return [await perform(claim, action, rerun_after, held) for action in actions]


async def report_pending(event: Event[Any]) -> None:
    if isinstance(event.error, CallPending):
        await send(event.key, "hook", event.error.reference)


app = FastAPI()
app.add_middleware(
    IdempotencyMiddleware,
    client=client,
    scope=lambda request: request.headers.get("X-User"),
    lease=LEASE,
    on_lease_over="take_over",
    on_store_error=report_pending,
)


@app.post("/checkout")
async def checkout(request: Request) -> JSONResponse:
    await pool.open()
    headers, claim = request.headers, request.state.idempotency
    rerun_after = int(headers["X-Rerun-After"]) / 1000 if "X-Rerun-After" in headers else None
    actions = asyncio.create_task(perform_all(claim, headers["X-Steps"].split(","), rerun_after))
    if "X-Cancel" in headers:
        await send(claim.key, "cancel")
        actions.cancel()
        await asyncio.gather(actions, return_exceptions=True)
        return JSONResponse("cancelled", 503)
    try:
        results = await actions
    except Exception as error:
        if "X-Catch" not in headers:
            raise
        return JSONResponse(str(error), 402)
    return JSONResponse([each for each in results if each is not None], int(headers.get("X-Status", 201)))


if __name__ == "__main__":
    serve_asgi(app)
