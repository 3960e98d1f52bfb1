# mypy: disable-error-code="import-not-found"
"""A FastAPI application for run.py, which prints its port: `middleware.py VARIANT ENDPOINT REDIS_SOCKET_PATH`."""

import hashlib
import json
import os
import socket
import sys
import time
from collections.abc import Callable
from types import SimpleNamespace

import redis
import uvicorn
from fastapi import FastAPI, Request
from redis.asyncio import Redis
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from claimlock import AsyncClaimlock
from claimlock.asgi import IdempotencyMiddleware


class RedisMiddleware:
    """The minimum for idempotency on Redis: it reserves the key, and stores the response before sending it."""

    def __init__(self, app: ASGIApp, socket_path: str) -> None:
        self._app = app
        self._redis = Redis(unix_socket_path=socket_path)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        key = b"idempotency:" + dict(scope["headers"])[b"idempotency-key"]
        chunks = [await receive()]
        while chunks[-1].get("more_body"):
            chunks.append(await receive())
        body = b"".join(chunk["body"] for chunk in chunks)
        fingerprint = hashlib.sha256(scope["raw_path"] + body).hexdigest()
        if not await self._redis.set(key, fingerprint, nx=True, ex=30):
            return await Response(status_code=409)(scope, receive, send)

        response: list[Message] = []

        async def receive_again() -> Message:
            return chunks.pop(0) if chunks else await receive()

        async def buffer(message: Message) -> None:
            response.append(message)

        await self._app(scope, receive_again, buffer)
        start, *parts = response
        stored = {
            "fingerprint": fingerprint,
            "status": start["status"],
            "headers": [(name.decode(), value.decode()) for name, value in start["headers"]],
            "body": b"".join(part["body"] for part in parts).decode(),
        }
        await self._redis.set(key, json.dumps(stored), ex=24 * 3600)
        for message in response:
            await send(message)


def with_powertools(redis_socket: str) -> Callable[..., dict[str, int | str]]:
    """Returns an idempotent function. It creates no AWS client, so its only connection is to the Redis socket."""
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    from aws_lambda_powertools.utilities.idempotency import IdempotencyConfig, idempotent_function
    from aws_lambda_powertools.utilities.idempotency.persistence.cache import CachePersistenceLayer

    store = CachePersistenceLayer(client=redis.Redis(unix_socket_path=redis_socket, decode_responses=True))
    config = IdempotencyConfig(event_key_jmespath="key", payload_validation_jmespath="charge")
    config.response_hook = lambda response, _: {**response, "replayed": 1}
    config.register_lambda_context(SimpleNamespace(get_remaining_time_in_millis=lambda: 30_000))
    protect = idempotent_function(data_keyword_argument="event", persistence_store=store, config=config)
    return protect(lambda event: event["charge"])  # type: ignore[no-any-return]


def serve(variant: str, endpoint: str, redis_socket: str) -> None:
    app = FastAPI()
    once = with_powertools(redis_socket) if variant == "powertools" else None

    @app.post("/charges", status_code=201)
    async def create_charge(charge: dict[str, int | str], request: Request) -> dict[str, int | str]:
        # Powertools is synchronous. Blocking the event loop spares it the cost of a thread.
        return once(event={"key": request.headers["idempotency-key"], "charge": charge}) if once else charge

    if variant == "redis":
        app.add_middleware(RedisMiddleware, socket_path=redis_socket)
    elif variant in ("claimlock", "pipeline", "baseline"):
        client = AsyncClaimlock(endpoint, pipeline=variant == "pipeline")
        app.add_middleware(IdempotencyMiddleware, client=client, shared=True, on_lease_over="take_over")

    async def with_cpu_time(scope: Scope, receive: Receive, send: Send) -> None:
        await (Response(str(time.process_time())) if scope["path"] == "/cpu" else app)(scope, receive, send)

    config = uvicorn.Config(with_cpu_time, lifespan="off", log_level="warning", timeout_keep_alive=600)
    # asyncio disables Nagle's algorithm only if the socket names its protocol.
    listener = socket.socket(proto=socket.IPPROTO_TCP)
    listener.bind(("127.0.0.1", 0))
    listener.listen()
    print(listener.getsockname()[1], flush=True)
    uvicorn.Server(config).run([listener])


serve(*sys.argv[1:])
