"""The interfaces that users call. All but the order services take the commands of clients/conformance/README.md."""

import asyncio
import base64
import itertools
import json
import os
import resource
import signal
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Iterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from subprocess import PIPE
from typing import Any

import aiohttp
import grpc
from google.protobuf import json_format, symbol_database

from claimlock.v1 import admin_pb2, coordination_pb2

type Message = dict[str, Any]

SERVICES = {**admin_pb2.DESCRIPTOR.services_by_name, **coordination_pb2.DESCRIPTOR.services_by_name}
METHODS = {method.name: method for service in SERVICES.values() for method in service.methods}
BINARY, ENDPOINT = os.environ.pop("CLAIMLOCK_BIN"), os.environ["CLAIMLOCK_ENDPOINT"]


def descendants(pid: int) -> list[int]:
    children = [int(word) for file in Path(f"/proc/{pid}/task").glob("*/children") for word in file.read_text().split()]
    return children + [each for child in children for each in descendants(child)]


def cpu_seconds(pids: list[int]) -> float:
    """Reads each process's clock, as clock_getcpuclockid(3) numbers it, because /proc rounds to 10 ms."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


class Interface:
    async def start(self, stack: AsyncExitStack) -> None:
        self.http = await stack.enter_async_context(aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)))

    def cpu(self) -> float:
        return time.process_time()

    async def do(self, command: str, name: str, **arguments: Any) -> Message:
        """`name` identifies a claim or lock, and is a valid token."""
        raise NotImplementedError

    async def work(self, command: str, name: str, **arguments: Any) -> int:
        """Runs a command that protects a block of work, which ends at once. Returns its fencing token."""
        raise NotImplementedError

    def watch(self, name: str, resource: str) -> AsyncGenerator[Message | None]:
        raise NotImplementedError


class Json(Interface):
    """Sends each command as one RPC."""

    def __init__(self) -> None:
        self.handles: dict[str, Message] = {}

    async def call(self, method: str, request: Message) -> Message:
        url = f"{ENDPOINT}/{METHODS[method].containing_service.full_name}/{method}"
        async with self.http.post(url, json=request, headers={"Connect-Protocol-Version": "1"}) as response:
            assert response.ok, await response.text()
            return dict(await response.json())

    async def do(self, command: str, name: str, **arguments: Any) -> Message:
        methods = {"begin": "Claim", "checkpoint": "RenewClaim", "complete": "Complete", "abandon": "Abandon"}
        methods |= {"lock": "AcquireLock", "renew": "RenewLock", "release": "ReleaseLock"}
        prefixes = {"onLeaseOver": "LEASE_OVER_POLICY_", "mode": "LOCK_MODE_", "effect": "ABANDON_EFFECT_"}
        if command in ("begin", "lock"):
            subject, token = ("key", "claimToken") if command == "begin" else ("resource", "lockToken")
            self.handles[name] = {subject: arguments[subject], token: name}
        request = dict(self.handles[name])
        for field, value in arguments.items():
            if field.endswith("Ms"):
                request[field.removesuffix("Ms")] = f"{value // 1000}s"
            elif field == "json":
                request["jsonBody"] = base64.b64encode(value.encode()).decode()
            elif field in prefixes:
                request[field] = prefixes[field] + value
            elif field != "renew":
                request["checkpoint" if field == "data" else field] = value
        [(outcome, fields)] = (await self.call(methods[command], request)).items()
        return {"outcome": outcome, **fields}

    async def watch(self, name: str, resource: str) -> AsyncGenerator[Message | None]:
        request: Message = {"resource": resource}
        while True:
            holder = (await self.call("WatchLock", request)).get("holder")
            yield holder
            request |= {"knownFencingToken": holder["fencingToken"] if holder else 0, "wait": "60s"}

    async def listing(self, method: str) -> list[Message]:
        items, token = list[Message](), ""
        while True:
            page = await self.call(method, {"pageToken": token})
            items += page.get("claims", []) + page.get("locks", [])
            if not (token := page.get("nextPageToken", "")):
                return items


class Grpc(Json):
    async def start(self, stack: AsyncExitStack) -> None:
        # The server limits the calls on one connection, which thousands of waiters would exceed.
        connect = partial(grpc.aio.insecure_channel, options=[("grpc.use_local_subchannel_pool", 1)])
        channels = [await stack.enter_async_context(connect(ENDPOINT.removeprefix("http://"))) for _ in range(8)]
        self.channels: Iterator[Any] = itertools.cycle(channels)

    async def call(self, method: str, request: Message) -> Message:
        rpc, symbols = METHODS[method], symbol_database.Default()
        encoded = json_format.ParseDict(request, symbols.GetSymbol(rpc.input_type.full_name)()).SerializeToString()
        reply = await next(self.channels).unary_unary(f"/{rpc.containing_service.full_name}/{method}")(encoded)
        return json_format.MessageToDict(symbols.GetSymbol(rpc.output_type.full_name).FromString(reply))


class Cli(Json):
    def cpu(self) -> float:
        return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    async def run(self, *words: str, given: bytes = b"") -> bytes:
        process = await asyncio.create_subprocess_exec(BINARY, *words, stdin=PIPE, stdout=PIPE, stderr=PIPE)
        output, errors = await process.communicate(given)
        assert output, f"claimlock {words[0]} exited with {process.returncode}: {errors.decode()}"
        return output

    async def call(self, method: str, request: Message) -> Message:
        commands = {"RenewClaim": "renew claim", "RenewLock": "renew lock"}
        flags = {"key": "{}", "resource": "{}", "claimToken": "--token={}", "lockToken": "--token={}"}
        flags |= {"lease": "--lease={}", "wait": "--wait={}", "onLeaseOver": "--retry", "mode": "--shared"}
        flags |= {"effect": "--effect=none", "keepCheckpoint": "--keep-checkpoint"}
        flags |= {"jsonBody": "--json-body=-", "checkpoint": "--checkpoint=-", "response": "--body=-"}
        words = commands.get(method, method.removesuffix("Lock").lower()).split()
        words += (flags[field].format(value) for field, value in request.items())
        given = request.get("jsonBody") or request.get("checkpoint") or request.get("response", {}).get("body", "")
        return dict(json.loads(await self.run(*words, given=base64.b64decode(given))))

    async def work(self, command: str, name: str, **arguments: Any) -> int:
        first, *others = [each.get("resource") or each["key"] for each in arguments.get("resources", [arguments])]
        words = {"idempotent": ["once"], "lead": ["lead"]}.get(command, ["lock", "--wait=60s"])
        words += [first, *(f"--also={other}" for other in others)]
        return int(await self.run(*words, "--", "printenv", "CLAIMLOCK_FENCING_TOKEN"))

    async def listing(self, method: str) -> list[Message]:
        words = ["locks" if method == "ListLocks" else "claims", "ls", "--output=json"]
        words += ["--state=uncertain"] if method == "ListUncertainClaims" else []
        return [json.loads(line) for line in (await self.run(*words)).splitlines()]


class Program(Interface):
    """A conformance program."""

    def __init__(self, *command: str) -> None:
        self.command, self.pids = command, list[int]()

    async def start(self, stack: AsyncExitStack) -> None:
        await super().start(stack)
        environment = os.environ | {"PORT": "0", "CLAIMLOCK_TENANT": "", "CLAIMLOCK_CALL_TIMEOUT": "30"}
        process = await asyncio.create_subprocess_exec(
            *self.command, stdin=PIPE, stdout=PIPE, env=environment, process_group=0, limit=2**24
        )
        stack.push_async_callback(process.wait)
        stack.callback(lambda: os.killpg(process.pid, signal.SIGKILL) if process.returncode is None else None)
        assert process.stdin
        assert process.stdout
        self.pid, self.input, self.output = process.pid, process.stdin, process.stdout

    def cpu(self) -> float:
        self.pids = self.pids or [self.pid, *descendants(self.pid)]
        return cpu_seconds(self.pids)


class Driver(Program):
    async def start(self, stack: AsyncExitStack) -> None:
        await super().start(stack)
        self.ids = itertools.count(1)
        # Responses by their id, and events by their claim or lock.
        self.inboxes = defaultdict[int | str, asyncio.Queue[Message]](asyncio.Queue)
        stack.callback(asyncio.create_task(self.read()).cancel)
        await self.do("leader", "", resource="ready")

    async def read(self) -> None:
        async for line in self.output:
            message = json.loads(line)
            self.inboxes[message.get("id") or message["of"]].put_nowait(message)

    def send(self, command: Message) -> int:
        self.input.write(json.dumps({"id": (number := next(self.ids)), **command}).encode() + b"\n")
        return number

    async def do(self, command: str, name: str, **arguments: Any) -> Message:
        is_new = arguments.keys() & {"key", "resource", "resources", "ticket"}
        number = self.send({"do": command, **({"as" if is_new else "of": name} if name else {}), **arguments})
        try:
            response = await self.inboxes[number].get()
        except asyncio.CancelledError:
            if not self.input.is_closing():
                self.send({"do": "cancel", "call": number})
            raise
        del self.inboxes[number]
        assert "ok" in response, f"{command}: {response['error']}"
        return dict(response["ok"])

    async def work(self, command: str, name: str, **arguments: Any) -> int:
        if command == "lockAll":
            tokens = (await self.do(command, name, **arguments))["fencingTokens"]
            assert len(tokens) == len(arguments["resources"])
            assert (await self.do("release", name))["outcome"] == "released"
            return min(map(int, tokens.values()))
        async with asyncio.TaskGroup() as tasks:
            result = tasks.create_task(self.do(command, name, **arguments))
            token = int((await self.inboxes[name].get())["fencingToken"])
            await self.do("finish", name)
        assert result.result()["outcome"] == "done", result.result()
        return token

    async def watch(self, name: str, resource: str) -> AsyncGenerator[Message | None]:
        observer = asyncio.create_task(self.do("observe", name, resource=resource))
        try:
            while True:
                yield (await self.inboxes[name].get())["leader"]
        finally:
            observer.cancel()


class Orders(Program):
    """An order service behind middleware or the gateway; see clients/conformance/orders.md."""

    async def start(self, stack: AsyncExitStack) -> None:
        await super().start(stack)
        self.url = (await self.output.readline()).decode().split()[-1]

    async def do(self, command: str, name: str, **arguments: Any) -> Message:
        """Posts `json` under the key `name`. `command` is the X-Do header."""
        headers = {"Idempotency-Key": name, "Content-Type": "application/json", "X-Authenticated-User": "anna"}
        headers |= {"X-Do": command} if command else {}
        async with self.http.post(self.url + "/orders", data=arguments["json"], headers=headers) as response:
            outcome = "replay" if "Idempotency-Replayed" in response.headers else str(response.status)
            return {"outcome": outcome, "body": await response.read()}
