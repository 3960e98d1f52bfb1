"""The checkout service of tests/system/effects/README.md, on FastAPI and psycopg."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import asdict
from functools import partial
from typing import Any

import httpx
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from psycopg import AsyncConnection
from psycopg_pool import AsyncConnectionPool

from claimlock import NOT_FOUND, AsyncClaimlock, AsyncResumer, AsyncSteps, CallPending, NoEffect, Resumable
from claimlock.asgi import AsyncHandle, IdempotencyMiddleware
from claimlock.http import Event
from orders_server import serve_asgi

LEASE = 2.0
STARVATION_TIMEOUT = int(os.environ.get("STARVATION_TIMEOUT_MS", 0)) / 1000 or None
RESEND_WITHIN = int(os.environ.get("RESEND_WITHIN_MS", 0)) / 1000 or None

if "OTEL_EXPORTER_OTLP_ENDPOINT" in os.environ:
    from opentelemetry import trace
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor

    tracing = TracerProvider()
    tracing.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(tracing)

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


async def perform(
    claim: AsyncHandle | AsyncSteps, action: str, rerun_after: float | None, held: AsyncExitStack
) -> object:
    kind, _, name = action.partition(":")
    key = claim.key
    match kind:
        case "send":
            await send(key, name)
            return None
        case "reference" if isinstance(claim, AsyncHandle):
            return claim.reference(name)
        case "call" | "mail":
            paths = ("charge", "find") if kind == "call" else ("mail", "inbox")
            run, recover = (partial(send, key, path) for path in paths)
            return await claim.call_once(
                pool,
                name,
                run=run,
                recover=recover,
                resend_within=RESEND_WITHIN,
                rerun_after=rerun_after,
                starvation_timeout=STARVATION_TIMEOUT,
            )
        case "once" | "undo":
            async with pool.connection() as tx:
                order = await claim.once(tx, name, partial(place_order, key))
                await send(key, "finished")
                if kind == "undo":
                    await tx.rollback()
                return order
        case "ignore":
            with suppress(Exception):
                return await perform(claim, name, rerun_after, held)
            return None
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


async def perform_all(claim: AsyncHandle | AsyncSteps, actions: str, rerun_after: float | None = None) -> list[object]:
    async with AsyncExitStack() as held:
        results = [await perform(claim, action, rerun_after, held) for action in actions.split(",")]
    return [each for each in results if each is not None]


async def perform_input(steps: AsyncSteps, input: dict[str, str]) -> list[object]:
    return await perform_all(steps, input["steps"])


resumable = Resumable("checkout", perform_input, delay=int(os.environ.get("RESUME_DELAY_MS", 2000)) / 1000)


async def run_resumable(claim: AsyncHandle, actions: str, runs: int) -> list[object]:
    for _ in range(runs - 1):
        with suppress(Exception):
            await resumable.run(claim, pool, {"steps": actions})
    return await resumable.run(claim, pool, {"steps": actions})


async def report_pending(event: Event[Any]) -> None:
    if isinstance(event.error, CallPending):
        await send(event.key, "hook", event.error.reference)


protected = FastAPI()
protected.add_middleware(
    IdempotencyMiddleware,
    client=client,
    scope=lambda request: request.headers.get("X-User"),
    lease=LEASE,
    on_lease_over="take_over",
    on_store_error=report_pending,
)


@protected.post("/checkout")
async def checkout(request: Request) -> JSONResponse:
    await pool.open()
    headers, claim = request.headers, request.state.idempotency
    rerun_after = int(headers["X-Rerun-After"]) / 1000 if "X-Rerun-After" in headers else None
    steps, runs = headers["X-Steps"], int(headers.get("X-Runs", 0))
    actions = asyncio.create_task(run_resumable(claim, steps, runs) if runs else perform_all(claim, steps, rerun_after))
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
    return JSONResponse(results, int(headers.get("X-Status", 201)))


resumer = AsyncResumer(pool, [resumable], stop_timeout=int(os.environ.get("STOP_TIMEOUT_MS", 0)) / 1000)


@asynccontextmanager
async def resuming(app: FastAPI) -> AsyncIterator[None]:
    if "STOP_TIMEOUT_MS" in os.environ:
        await pool.open()
        resumer.start()
    yield


app = FastAPI(lifespan=resuming)
app.post("/stop")(resumer.stop)


@app.post("/resume")
async def resume() -> dict[str, int]:
    await pool.open()
    return asdict(await resumable.resume(pool))


if __name__ == "__main__":
    app.mount("/", protected)
    serve_asgi(app, has_lifespan=True)
