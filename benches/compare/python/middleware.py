"""Measures the latency of a FastAPI endpoint without middleware, with a two-call Redis middleware, and with Claimlock.

Usage: middleware.py CLAIMLOCK_ENDPOINT REDIS_SOCKET_PATH SECONDS

Each application runs on uvicorn in its own process. This process sends one request at a time, each with a new key, and
alternates between the applications for SECONDS in total. It prints their median latencies in microseconds as JSON.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import http.client
import json
import multiprocessing
import socket
import statistics
import time
import uuid
from collections.abc import Iterator

import uvicorn
from fastapi import FastAPI
from redis.asyncio import Redis
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from claimlock import AsyncClaimlock
from claimlock.asgi import IdempotencyMiddleware

VARIANTS = ("bare", "redis", "claimlock")
CHARGE = {"amount": 1200, "currency": "EUR"}
WARM_UP_REQUESTS = 300
# Short turns expose every application to the same background load.
REQUESTS_PER_TURN = 50
TIMEOUT_SECONDS = 60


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


def serve(variant: str, listener: socket.socket, endpoint: str, redis_socket: str) -> None:
    app = FastAPI()

    @app.post("/charges", status_code=201)
    async def create_charge(charge: dict[str, int | str]) -> dict[str, int | str]:
        return charge

    if variant == "redis":
        app.add_middleware(RedisMiddleware, socket_path=redis_socket)
    elif variant == "claimlock":
        client = AsyncClaimlock(endpoint)
        app.add_middleware(IdempotencyMiddleware, client=client, shared=True, on_lease_over="take_over")
    config = uvicorn.Config(app, lifespan="off", log_level="warning", timeout_keep_alive=TIMEOUT_SECONDS)
    uvicorn.Server(config).run([listener])


@contextlib.contextmanager
def started(variant: str, endpoint: str, redis_socket: str) -> Iterator[http.client.HTTPConnection]:
    """Starts an application, and returns a keep-alive connection to it."""
    # asyncio disables Nagle's algorithm only if the socket names its protocol.
    with socket.socket(proto=socket.IPPROTO_TCP) as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        connection = http.client.HTTPConnection(*listener.getsockname(), timeout=TIMEOUT_SECONDS)
        process = multiprocessing.get_context("spawn").Process(
            target=serve, args=(variant, listener, endpoint, redis_socket)
        )
        process.start()
    try:
        with contextlib.closing(connection):
            yield connection
    finally:
        process.terminate()
        process.join()


def post(connection: http.client.HTTPConnection, key: str) -> tuple[http.client.HTTPResponse, bytes, float]:
    """Returns the response, its body and its latency in microseconds."""
    headers = {"Content-Type": "application/json", "Idempotency-Key": key}
    body = json.dumps(CHARGE).encode()
    began = time.perf_counter()
    connection.request("POST", "/charges", body, headers)
    response = connection.getresponse()
    content = response.read()
    return response, content, (time.perf_counter() - began) * 1e6


def measure(variant: str, connection: http.client.HTTPConnection) -> float:
    response, content, latency = post(connection, str(uuid.uuid4()))
    if response.status != 201 or response.getheader("Idempotency-Replayed") or json.loads(content) != CHARGE:
        raise SystemExit(f"{variant}: unexpected response {response.status} {content!r}")
    return latency


def check_duplicate(variant: str, connection: http.client.HTTPConnection) -> None:
    """Fails unless the middleware is active."""
    key = str(uuid.uuid4())
    post(connection, key)
    response, _, _ = post(connection, key)
    if response.status != 409 and not response.getheader("Idempotency-Replayed"):
        raise SystemExit(f"{variant}: a duplicate request was not detected")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("claimlock_endpoint")
    parser.add_argument("redis_socket_path")
    parser.add_argument("seconds", type=float)
    args = parser.parse_args()

    with contextlib.ExitStack() as stack:
        connections = {
            variant: stack.enter_context(started(variant, args.claimlock_endpoint, args.redis_socket_path))
            for variant in VARIANTS
        }
        for variant, connection in connections.items():
            for _ in range(WARM_UP_REQUESTS):
                measure(variant, connection)
            if variant != "bare":
                check_duplicate(variant, connection)
        latencies: dict[str, list[float]] = {variant: [] for variant in VARIANTS}
        until = time.monotonic() + args.seconds
        while time.monotonic() < until:
            for variant, connection in connections.items():
                latencies[variant] += (measure(variant, connection) for _ in range(REQUESTS_PER_TURN))
    print(json.dumps({variant: round(statistics.median(values)) for variant, values in latencies.items()}))


if __name__ == "__main__":
    main()
