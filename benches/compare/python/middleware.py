# mypy: disable-error-code="import-not-found"
"""Measures a FastAPI endpoint: bare, with two Redis calls, with AWS Powertools on Redis, and with Claimlock.

Usage: clients/python/.venv/bin/python middleware.py CLAIMLOCK_ENDPOINT REDIS_SOCKET_PATH SECONDS

Needs `make clients`. The variant "powertools" is skipped unless it has been installed from the repository's root:

    clients/python/.venv/bin/python -m pip install --target target/powertools -r benches/compare/python/requirements.txt

Set BASELINE_SOURCE to another checkout to add its client as the variant "baseline". It calls BASELINE_ENDPOINT, which
defaults to CLAIMLOCK_ENDPOINT.

Each application runs on uvicorn in its own process. This process sends one request at a time, each with a new key, and
alternates between the applications for SECONDS in total. It prints each variant's median latency, and under "cpu" the
median CPU time of its application per request, in microseconds: {"bare": 250, ..., "cpu": {"bare": 180, ...}}
"""

import argparse
import contextlib
import hashlib
import http.client
import json
import multiprocessing
import os
import socket
import statistics
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import redis
import uvicorn
from fastapi import FastAPI, Request
from redis.asyncio import Redis
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

POWERTOOLS = Path(__file__).resolve().parents[3] / "target/powertools"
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


def with_powertools(redis_socket: str) -> Callable[..., dict[str, int | str]]:
    """Returns an idempotent function. It creates no AWS client, so its only connection is to the Redis socket."""
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    sys.path.append(str(POWERTOOLS))
    from aws_lambda_powertools.utilities.idempotency import IdempotencyConfig, idempotent_function
    from aws_lambda_powertools.utilities.idempotency.persistence.cache import CachePersistenceLayer

    store = CachePersistenceLayer(client=redis.Redis(unix_socket_path=redis_socket, decode_responses=True))
    config = IdempotencyConfig(event_key_jmespath="key", payload_validation_jmespath="charge")
    config.response_hook = lambda response, _: {**response, "replayed": 1}
    config.register_lambda_context(SimpleNamespace(get_remaining_time_in_millis=lambda: 30_000))
    protect = idempotent_function(data_keyword_argument="event", persistence_store=store, config=config)
    return protect(lambda event: event["charge"])  # type: ignore[no-any-return]


def baseline_path() -> Path:
    path = Path(os.environ["BASELINE_SOURCE"], "clients/python/src")
    if not (path / "claimlock/asgi.py").is_file():
        raise SystemExit(f"BASELINE_SOURCE is not a Claimlock checkout: {path} has no client")
    return path


def serve(variant: str, listener: socket.socket, endpoint: str, redis_socket: str) -> None:
    app = FastAPI()
    once = with_powertools(redis_socket) if variant == "powertools" else None

    @app.post("/charges", status_code=201)
    async def create_charge(charge: dict[str, int | str], request: Request) -> dict[str, int | str]:
        # Powertools is synchronous. Blocking the event loop spares it the cost of a thread.
        return once(event={"key": request.headers["idempotency-key"], "charge": charge}) if once else charge

    if variant == "baseline":
        sys.path.insert(0, str(baseline_path()))
        endpoint = os.environ.get("BASELINE_ENDPOINT") or endpoint
    if variant == "redis":
        app.add_middleware(RedisMiddleware, socket_path=redis_socket)
    elif variant in ("claimlock", "baseline"):
        from claimlock import AsyncClaimlock
        from claimlock.asgi import IdempotencyMiddleware

        client = AsyncClaimlock(endpoint)
        app.add_middleware(IdempotencyMiddleware, client=client, shared=True, on_lease_over="take_over")

    async def with_cpu_time(scope: Scope, receive: Receive, send: Send) -> None:
        await (Response(str(time.process_time())) if scope["path"] == "/cpu" else app)(scope, receive, send)

    config = uvicorn.Config(with_cpu_time, lifespan="off", log_level="warning", timeout_keep_alive=TIMEOUT_SECONDS)
    uvicorn.Server(config).run([listener])


@contextlib.contextmanager
def started(variant: str, endpoint: str, redis_socket: str) -> Iterator[http.client.HTTPConnection]:
    """Starts an application, and returns a keep-alive connection to it."""
    # asyncio disables Nagle's algorithm only if the socket names its protocol.
    with socket.socket(proto=socket.IPPROTO_TCP) as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        connection = http.client.HTTPConnection("127.0.0.1", listener.getsockname()[1], timeout=TIMEOUT_SECONDS)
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


def cpu_time(connection: http.client.HTTPConnection) -> float:
    """The CPU time of all the application's threads so far, in microseconds."""
    connection.request("GET", "/cpu")
    return float(connection.getresponse().read()) * 1e6


def check_duplicate(variant: str, connection: http.client.HTTPConnection) -> None:
    """Fails unless the middleware is active."""
    key = str(uuid.uuid4())
    post(connection, key)
    response, content, _ = post(connection, key)
    if response.status != 409 and not response.getheader("Idempotency-Replayed") and b"replayed" not in content:
        raise SystemExit(f"{variant}: a duplicate request was not detected")


def medians(samples: dict[str, list[float]]) -> dict[str, int]:
    return {variant: round(statistics.median(values)) for variant, values in samples.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("claimlock_endpoint")
    parser.add_argument("redis_socket_path")
    parser.add_argument("seconds", type=float)
    args = parser.parse_args()
    variants = ["bare", "redis", "claimlock"]
    if os.environ.get("BASELINE_SOURCE") and baseline_path():
        variants.append("baseline")
    if POWERTOOLS.is_dir():
        variants.append("powertools")
    else:
        print(f"skipped: powertools: not installed in {POWERTOOLS}; see --help", file=sys.stderr)

    with contextlib.ExitStack() as stack:
        connections = {
            variant: stack.enter_context(started(variant, args.claimlock_endpoint, args.redis_socket_path))
            for variant in variants
        }
        for variant, connection in connections.items():
            for _ in range(WARM_UP_REQUESTS):
                measure(variant, connection)
            if variant != "bare":
                check_duplicate(variant, connection)
        latencies: dict[str, list[float]] = {variant: [] for variant in variants}
        cpu: dict[str, list[float]] = {variant: [] for variant in variants}
        used = {variant: cpu_time(connection) for variant, connection in connections.items()}
        until = time.monotonic() + args.seconds
        while time.monotonic() < until:
            for variant, connection in connections.items():
                latencies[variant] += (measure(variant, connection) for _ in range(REQUESTS_PER_TURN))
                before, used[variant] = used[variant], cpu_time(connection)
                cpu[variant].append((used[variant] - before) / REQUESTS_PER_TURN)
    print(json.dumps({**medians(latencies), "cpu": medians(cpu)}))


if __name__ == "__main__":
    main()
