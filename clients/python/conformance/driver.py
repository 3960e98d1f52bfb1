"""Conformance driver: reads JSON commands from stdin and writes responses to stdout, one per line.

``--mode sync`` drives :class:`claimlock.Claimlock`, and ``--mode async`` drives :class:`claimlock.AsyncClaimlock`.
"""

import argparse
import asyncio
import base64
import concurrent.futures
import functools
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable
from typing import Any

from google.protobuf import json_format

import claimlock
from claimlock import Claimlock, NoEffect, Request, Response, outcome
from claimlock._core import waiting
from claimlock._core.effects import coroutines
from claimlock._core.replies import CLOSED
from claimlock._native import Op
from claimlock.v1 import coordination_pb2 as pb

Answer = dict[str, Any]
Command = dict[str, Any]

METHODS = {
    "Claim": "claim",
    "RenewClaim": "renew_claim",
    "Complete": "complete",
    "Abandon": "abandon",
    "AcquireLock": "acquire_lock",
    "RenewLock": "renew_lock",
    "ReleaseLock": "release_lock",
}
BY_PIPELINE = bool(os.environ.get("CLAIMLOCK_PIPELINE"))
_writing = threading.Lock()


def say(said: Answer) -> None:
    line = json.dumps(said)
    with _writing:
        sys.stdout.write(line + "\n")
        sys.stdout.flush()


class WorkFailed(Exception):
    """Raised by the work on a ``fail`` command."""


class Cancelled(BaseException):
    """Raised on the thread of a cancelled command, like KeyboardInterrupt."""


class Refused(Exception):
    """The driver rejected a command."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message)
        self.kind = kind


# -- values ------------------------------------------------------------------------------------------------------------


def seconds(command: Command, name: str) -> float | None:
    given = command.get(name)
    return None if given is None else given / 1000


def data(text: str | None) -> bytes | None:
    return None if text is None else base64.b64decode(text)


def text(value: bytes) -> str:
    return base64.b64encode(value).decode()


def response_of(given: Answer | None) -> Response | None:
    if given is None:
        return None
    headers = tuple((name, value.encode("latin-1")) for name, value in given.get("headers", ()))
    return Response(given.get("status", 0), headers, data(given.get("body")) or b"")


def told(response: Response | None) -> Answer | None:
    if response is None:
        return None
    headers = [[name, value.decode("latin-1")] for name, value in response.headers]
    return {"status": response.status, "headers": headers, "body": text(response.body)}


def request_of(command: Command) -> Request:
    return Request(
        command["key"],
        scope=command.get("scope", ""),
        operation=command.get("operation", ""),
        json_body=command.get("json"),
        body=data(command.get("body")),
        fingerprint=data(command.get("fingerprint")),
        token=command.get("token"),
        holder=command.get("holder"),
        lease=seconds(command, "leaseMs"),
        retention=seconds(command, "retentionMs"),
        response_retention=seconds(command, "responseRetentionMs"),
        wait=seconds(command, "waitMs") or 0.0,
        on_lease_over=command.get("onLeaseOver"),
        end_on_close=command.get("endOnClose", False),
    )


def lock_of(command: Command) -> claimlock.LockRequest:
    return claimlock.LockRequest(
        command["resource"],
        token=command.get("token"),
        holder=command.get("holder"),
        lease=seconds(command, "leaseMs"),
        renew=command.get("renew", True),
        mode=claimlock.LockMode(command.get("mode", "EXCLUSIVE")),
        max_holders=command.get("maxHolders", 0),
        hold_at_least=seconds(command, "holdAtLeastMs"),
        lock_delay=seconds(command, "lockDelayMs"),
        end_on_close=command.get("endOnClose", False),
        standby=command.get("standby", False),
    )


def acquire(client: Any, command: Command, wait: float | None) -> Any:
    if "ticket" in command:
        options = {name: command[name] for name in ("holder", "renew") if name in command}
        return client.adopt_lock(command["ticket"], lease=seconds(command, "leaseMs"), **options)
    if "resources" in command:
        return client.lock_all([lock_of(command | each) for each in command["resources"]], wait=wait or 0.0)
    return client.acquire(lock_of(command), wait=wait)


def leader_of(leader: claimlock.Leader | None) -> Answer:
    return {"leader": leader and {"holder": leader.holder, "fencingToken": str(leader.fencing_token)}}


def election_of(command: Command) -> dict[str, Any]:
    if not command.get("renew", True):
        raise Refused("INVALID", "lead has no renew option")
    names = {"lease": "leaseMs", "lock_delay": "lockDelayMs", "grace": "graceMs"}
    options = {name: seconds(command, field) for name, field in names.items() if field in command}
    return options | {"on_error": lambda error: say({"event": "error", "of": command["as"], **failed(error)})}


def ms(value: float) -> int:
    return round(value * 1000)


def renewed(lease_left: float | None) -> Answer:
    return {"outcome": "renewed"} | ({} if lease_left is None else {"leaseLeftMs": ms(lease_left)})


def attempted(attempt: outcome.Attempt[Any]) -> Answer:
    if isinstance(attempt, outcome.Claimed):
        claim = attempt.claim
        return {
            "outcome": "claimed",
            "token": claim.token,
            "fencingToken": str(claim.fencing_token),
            "attempt": claim.attempt,
            "takenOver": claim.taken_over,
            "alreadyHeld": claim.already_held,
            "checkpoint": text(claim.checkpoint),
        }
    if isinstance(attempt, outcome.InFlight):
        return {
            "outcome": "in_flight",
            "retryAfterMs": ms(attempt.retry_after),
            "leaseLeftMs": ms(attempt.lease_left),
            "holder": attempt.holder,
        }
    if isinstance(attempt, outcome.Replay):
        return {"outcome": "replay", "response": told(attempt.response)}
    if isinstance(attempt, outcome.Mismatch):
        return {"outcome": "mismatch", "operation": attempt.operation}
    if isinstance(attempt, outcome.Uncertain):
        return {"outcome": "uncertain", "holder": attempt.holder, "checkpoint": text(attempt.checkpoint)}
    return {"outcome": "lost", "reason": attempt.loss.reason.value}


def held(error: claimlock.LockHeld) -> Answer:
    holders = [
        {"holder": holder.holder, "fencingToken": str(holder.fencing_token), "mode": f"LOCK_MODE_{holder.mode.value}"}
        for holder in error.holders
    ]
    return {
        "outcome": "held",
        "message": str(error),
        "resource": error.resource,
        "holders": holders,
        "retryAfterMs": ms(error.retry_after or 0.0),
    }


def refusal(error: claimlock.ClaimlockError) -> Answer | None:
    """Converts an exception from ``idempotent`` to an outcome."""
    if isinstance(error, claimlock.InFlight):
        return {
            "outcome": "in_flight",
            "retryAfterMs": ms(error.retry_after or 0.0),
            "leaseLeftMs": ms(error.lease_left),
            "holder": error.holder,
        }
    if isinstance(error, claimlock.Mismatch):
        return {"outcome": "mismatch", "operation": error.operation}
    if isinstance(error, claimlock.Uncertain):
        return {"outcome": "uncertain", "holder": error.holder}
    if isinstance(error, claimlock.ResponseGone):
        return {"outcome": "done", "replayed": True, "response": None}
    if isinstance(error, claimlock.LeaseLost):
        is_after = error.response is not None
        return {"outcome": "lost_after_work" if is_after else "lost", "reason": error.loss.reason.value}
    return None


def failed(error: BaseException) -> Answer:
    if isinstance(error, Refused):
        return {"kind": error.kind, "reason": "", "message": str(error)}
    if isinstance(error, (asyncio.CancelledError, concurrent.futures.CancelledError, Cancelled)):
        return {"kind": "CANCELLED", "reason": "", "message": "cancelled by the caller"}
    if isinstance(error, (WorkFailed, NoEffect)):
        return {"kind": "WORK", "reason": "", "message": str(error)}
    if isinstance(error, claimlock.ClaimlockError):
        answer = {"kind": error.kind.value, "reason": error.reason, "message": str(error)}
        if error.retry_after is not None:
            answer["retryAfterMs"] = ms(error.retry_after)
        return answer
    if isinstance(error, (ValueError, KeyError)):
        return {"kind": "INVALID", "reason": "", "message": str(error)}
    traceback.print_exception(error)
    return {"kind": "DEFECT", "reason": "", "message": f"{type(error).__name__}: {error}"}


# -- both modes --------------------------------------------------------------------------------------------------------


type Doing = Callable[[Any, Command], Awaitable[Answer]]


def loss_is_an_outcome(doing: Doing) -> Doing:
    @functools.wraps(doing)
    async def do(driver: Driver, command: Command) -> Answer:
        try:
            return await doing(driver, command)
        except claimlock.LeaseLost as lost:
            return {"outcome": "lost", "reason": lost.loss.reason.value}

    return do


class Driver:
    """Base class for both modes. Each command runs in its own task or thread. On a thread, it never suspends."""

    def __init__(self, client: Any) -> None:
        self.client = client
        self.running: dict[int, Any] = {}
        self.held: dict[str, Any] = {}
        self.works: dict[str, Any] = {}
        self.lingering: set[Any] = set()

    async def result(self, call: Any) -> Any:
        """The result of a call of this mode's client."""
        raise NotImplementedError

    def work(self, command: Command, handle: Any) -> Any:
        """Waits for a ``finish`` or ``fail`` command, as a call of this mode."""
        raise NotImplementedError

    async def answer(self, command: Command) -> None:
        try:
            say({"id": command["id"], "ok": await self.do(command)})
        except BaseException as error:
            say({"id": command["id"], "error": failed(error)})
        finally:
            self.running.pop(command["id"], None)

    async def do(self, command: Command) -> Answer:
        doing: Callable[[Command], Awaitable[Answer]] | None = getattr(self, f"do_{command['do']}", None)
        if doing is None:
            raise Refused("UNSUPPORTED", f"unsupported command {command['do']!r}")
        return await doing(command)

    async def do_call(self, command: Command) -> Answer:
        method = command["method"]
        message = json_format.ParseDict(command.get("request", {}), getattr(pb, f"{method}Request")())
        call = getattr(self.client, METHODS[method])(message, timeout=seconds(command, "timeoutMs"))
        return dict(json_format.MessageToDict(await self.result(call)))

    async def do_begin(self, command: Command) -> Answer:
        attempt = await self.result(self.client.begin(request_of(command)))
        if isinstance(attempt, outcome.Claimed):
            self.held[command["as"]] = attempt.claim
        return attempted(attempt)

    @loss_is_an_outcome
    async def do_complete(self, command: Command) -> Answer:
        call = self.handle(command).complete(
            response_of(command.get("response")),
            retention=seconds(command, "retentionMs"),
            response_retention=seconds(command, "responseRetentionMs"),
        )
        await self.result(call)
        return {"outcome": "completed"}

    @loss_is_an_outcome
    async def do_abandon(self, command: Command) -> Answer:
        call = self.handle(command).abandon(
            claimlock.Effect(command.get("effect", "UNKNOWN")),
            reason=command.get("reason", ""),
            keep_checkpoint=command.get("keepCheckpoint", False),
        )
        await self.result(call)
        return {"outcome": "abandoned"}

    @loss_is_an_outcome
    async def do_checkpoint(self, command: Command) -> Answer:
        await self.result(self.handle(command).save_checkpoint(data(command["data"])))
        return {"outcome": "saved"}

    async def do_downstreamKey(self, command: Command) -> Answer:
        return {"key": self.handle(command).downstream_key(command["name"])}

    async def do_idempotent(self, command: Command) -> Answer:
        try:
            done = await self.result(self.client.idempotent(request_of(command), functools.partial(self.work, command)))
        except claimlock.ClaimlockError as error:
            refused = refusal(error)
            if refused is None:
                raise
            return refused
        return {"outcome": "done", "replayed": done.replayed, "response": told(done.response)}

    async def do_replayValue(self, command: Command) -> Answer:
        done = await self.result(self.client.idempotent(request_of(command), functools.partial(self.work, command)))
        return {"value": done.value}

    async def do_finish(self, command: Command) -> Answer:
        ordered = self.works.pop(command["of"], None)
        if ordered is None:
            raise Refused("INVALID", f"unknown work {command['of']!r}")
        if not ordered.done():
            ordered.set_result(self.ordered(command))
        return {}

    do_fail = do_finish

    async def do_tryLock(self, command: Command) -> Answer:
        return await self.do_lock(command | {"waitMs": 0})

    @loss_is_an_outcome
    async def do_lock(self, command: Command) -> Answer:
        try:
            lock = await self.result(acquire(self.client, command, seconds(command, "waitMs")))
        except claimlock.LockHeld as error:
            return held(error)
        self.held[command["as"]] = lock
        if "resources" in command:
            return {"outcome": "acquired", "fencingTokens": {k: str(v) for k, v in lock.fencing_tokens.items()}}
        return {"outcome": "acquired", "token": lock.token, "fencingToken": str(lock.fencing_token)}

    do_lockAll = do_adopt = do_lock

    @loss_is_an_outcome
    async def do_renew(self, command: Command) -> Answer:
        return renewed(await self.result(self.handle(command).renew(seconds(command, "leaseMs"))))

    @loss_is_an_outcome
    async def do_handOver(self, command: Command) -> Answer:
        return {"ticket": self.handle(command).hand_over()}

    @loss_is_an_outcome
    async def do_release(self, command: Command) -> Answer:
        return {"outcome": "released", "freeInMs": ms(await self.result(self.handle(command).release()) or 0)}

    async def do_linger(self, command: Command) -> Answer:
        self.lingering.add(self.works[command["of"]])
        return {}

    async def do_leader(self, command: Command) -> Answer:
        return leader_of(await self.result(self.client.leader(command["resource"])))

    async def do_cancel(self, command: Command) -> Answer:
        running = self.running.get(command["call"])
        if running is not None:
            running.cancel()
        return {}

    def handle(self, command: Command) -> Any:
        try:
            return self.held[command["of"]]
        except KeyError:
            raise Refused("INVALID", f"unknown handle {command['of']!r}") from None

    def working(self, command: Command, handle: Any) -> None:
        name = command["as"]
        self.held[name] = handle
        event = {"event": "working", "of": name, "fencingToken": str(handle.fencing_token)}
        if hasattr(handle, "attempt"):
            event["attempt"] = handle.attempt
            event["takenOver"] = handle.taken_over
            event["checkpoint"] = text(handle.checkpoint)
        say(event)

    def ordered(self, command: Command) -> Callable[[], Any]:
        """The action that a ``finish`` or ``fail`` command gives to the waiting work."""
        if command["do"] == "finish":
            response = response_of(command.get("response"))
            return lambda: response
        if command.get("effect") == "NONE":
            return _raises(NoEffect("it failed, and changed nothing"))
        return _raises(WorkFailed("it failed"))


def _raises(error: Exception) -> Callable[[], Any]:
    def work() -> Any:
        raise error

    return work


# -- asynchronous ------------------------------------------------------------------------------------------------------


class AsyncDriver(Driver):
    def __init__(self) -> None:
        super().__init__(claimlock.AsyncClaimlock(pipeline=BY_PIPELINE))

    async def result(self, call: Any) -> Any:
        return await call

    async def run(self) -> None:
        lines: asyncio.Queue[str] = asyncio.Queue()
        loop = asyncio.get_running_loop()

        def read() -> None:
            for line in sys.stdin:
                loop.call_soon_threadsafe(lines.put_nowait, line)
            loop.call_soon_threadsafe(lines.put_nowait, "")

        threading.Thread(target=read, daemon=True).start()
        while line := await lines.get():
            command = json.loads(line)
            if command["do"] == "close":
                await self.client.close(10)
                say({"id": command["id"], "ok": {}})
                return
            self.running[command["id"]] = asyncio.create_task(self.answer(command))
        await self.client.close(10)

    async def do_withLock(self, command: Command) -> Answer:
        wait = seconds(command, "waitMs") or 0.0
        async with self.client.acquire(lock_of(command), wait=wait) as lock:
            await self.work(command, lock)
        return {"outcome": "done"}

    async def work(self, command: Command, handle: Any) -> Any:
        ordered: asyncio.Future[Callable[[], Any]] = asyncio.get_running_loop().create_future()
        self.works[command["as"]] = ordered
        self.working(command, handle)

        async def stop_on_close() -> None:
            if await handle.lost is CLOSED:
                ordered.cancel()

        watcher = asyncio.create_task(stop_on_close())
        try:
            return (await ordered)()
        finally:
            watcher.cancel()

    async def do_lead(self, command: Command) -> Answer:
        async def work(token: int) -> None:
            ordered = self.works[command["as"]] = asyncio.Future()
            say(event := {"event": "working", "of": command["as"], "fencingToken": str(token)})
            try:
                (await asyncio.shield(ordered))()
            except asyncio.CancelledError:
                say(event | {"event": "cancelled"})
                if ordered in self.lingering:
                    await ordered

        await self.client.lead(command["resource"], work, holder=command.get("holder"), **election_of(command))
        return {"outcome": "done"}

    async def do_observe(self, command: Command) -> None:
        async for leader in self.client.observe(command["resource"], **election_of(command)):
            say({"event": "leader", "of": command["as"], **leader_of(leader)})

    async def do_lost(self, command: Command) -> Answer:
        since = time.monotonic()
        loss = await self.handle(command).lost
        return {"reason": loss.reason.value, "afterMs": ms(time.monotonic() - since)}

    async def do_fork(self, command: Command) -> Answer:
        return await asyncio.to_thread(forked, lambda: asyncio.run(self.do(command["inner"])), self.client.as_sync())


# -- synchronous -------------------------------------------------------------------------------------------------------


class Running:
    """A command running on a thread. Cancelling it simulates a KeyboardInterrupt."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.op: Op | None = None
        self.ordered: OrderedWork | None = None
        self.is_cancelled = False
        self.stop: threading.Event | None = None

    def cancel(self) -> None:
        if self.stop:
            return self.stop.set()
        with self.lock:
            self.is_cancelled = True
            if self.ordered is not None:
                self.ordered.set_result(_cancels)
            elif self.op is not None:
                self.op.cancel()

    def waits_for(self, op: Op | None) -> None:
        with self.lock:
            self.op = op
            # Do not interrupt the cleanup of a cancelled block.
            if self.is_cancelled and self.ordered is None:
                raise Cancelled()

    def works(self, ordered: OrderedWork) -> None:
        with self.lock:
            self.ordered = ordered
            if self.is_cancelled:
                ordered.set_result(_cancels)


def _cancels() -> Any:
    raise Cancelled()


class OrderedWork:
    """Work that blocks until it receives an action. It has the methods of the future that asynchronous work awaits."""

    def __init__(self) -> None:
        self._is_told = threading.Event()
        self._told: Callable[[], Any] | None = None

    def done(self) -> bool:
        return self._is_told.is_set()

    def set_result(self, work: Callable[[], Any]) -> None:
        if self._told is None:
            self._told = work
        self._is_told.set()

    def do(self) -> Any:
        self._is_told.wait()
        assert self._told is not None, "no action was set"
        return self._told()


class SyncDriver(Driver):
    def __init__(self) -> None:
        super().__init__(Claimlock(pipeline=BY_PIPELINE))
        self.here = threading.local()
        self.watch()

    async def result(self, call: Any) -> Any:
        return call

    def watch(self) -> None:
        """Tracks the operation that each thread waits for, so that its command can be cancelled."""
        block = waiting.block

        def watched(op: Op, *timeout: float) -> Any:
            running = getattr(self.here, "running", None) or Running()
            running.waits_for(op)
            try:
                return block(op, *timeout)
            finally:
                running.waits_for(None)

        waiting.block = watched  # type: ignore[assignment]

    def run(self) -> None:
        for line in sys.stdin:
            command = json.loads(line)
            if command["do"] == "close":
                self.client.close(10)
                say({"id": command["id"], "ok": {}})
                return
            running = Running()
            self.running[command["id"]] = running
            threading.Thread(target=self.serve, args=(command, running), daemon=True).start()
        self.client.close(10)

    def serve(self, command: Command, running: Running) -> None:
        self.here.running = running
        coroutines.block(self.answer(command))

    async def do_withLock(self, command: Command) -> Answer:
        wait = seconds(command, "waitMs") or 0.0
        with self.client.acquire(lock_of(command), wait=wait) as lock:
            self.work(command, lock)
        return {"outcome": "done"}

    def work(self, command: Command, handle: Any) -> Any:
        ordered = OrderedWork()
        self.works[command["as"]] = ordered
        self.here.running.works(ordered)
        self.working(command, handle)

        def watch_for_a_loss() -> None:
            # Synchronous work is not cancelled on loss, so wait for the signal.
            if handle.lost.wait() and (command["do"] == "withLock" or handle.lost.loss is CLOSED):
                ordered.set_result(lambda: handle.raise_if_lost())

        threading.Thread(target=watch_for_a_loss, daemon=True).start()
        return ordered.do()

    async def do_lead(self, command: Command) -> Answer:
        def work(token: int, cancelled: threading.Event) -> None:
            ordered = self.works[command["as"]] = OrderedWork()
            say(event := {"event": "working", "of": command["as"], "fencingToken": str(token)})
            while not cancelled.wait(0.005):
                if ordered.done():
                    return ordered.do()
            say(event | {"event": "cancelled"})
            if ordered in self.lingering:
                ordered.do()

        stop = self.here.running.stop = threading.Event()
        self.client.lead(command["resource"], work, holder=command.get("holder"), stop=stop, **election_of(command))
        if stop.is_set():
            raise Cancelled()
        return {"outcome": "done"}

    async def do_observe(self, command: Command) -> Answer:
        stop = self.here.running.stop = threading.Event()
        for leader in self.client.observe(command["resource"], stop=stop, **election_of(command)):
            say({"event": "leader", "of": command["as"], **leader_of(leader)})
        raise Cancelled()

    async def do_lost(self, command: Command) -> Answer:
        since = time.monotonic()
        signal = self.handle(command).lost
        signal.wait()
        reason = signal.reason
        return {"reason": reason.value if reason else "UNKNOWN", "afterMs": ms(time.monotonic() - since)}

    async def do_fork(self, command: Command) -> Answer:
        return forked(lambda: coroutines.block(self.do(command["inner"])), self.client)


def forked(do: Callable[[], Answer], client: Claimlock) -> Answer:
    """Runs a command in a forked child and returns its response."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            try:
                answer = {"ok": do()}
            except BaseException as error:
                answer = {"error": failed(error)}
            os.write(writing, json.dumps(answer).encode())
            client.close()
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as answers:
        said = answers.read()
    os.waitpid(child, 0)
    if not said:
        raise Refused("DEFECT", "the child ended without a word")
    answer = json.loads(said)
    if "error" in answer:
        error = answer["error"]
        raise Refused(error["kind"], error["message"])
    return dict(answer["ok"])


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--mode", choices=("sync", "async"), default="sync")
    mode = parser.parse_args().mode
    try:
        driver = AsyncDriver() if mode == "async" else SyncDriver()
    except claimlock.BadSettings as error:
        print(error, file=sys.stderr)
        sys.exit(2)
    if isinstance(driver, AsyncDriver):
        asyncio.run(driver.run())
    else:
        driver.run()


if __name__ == "__main__":
    main()
