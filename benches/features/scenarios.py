"""What each feature's trial does. Only the `timed` block is measured."""

import asyncio
import json
from functools import partial

from interfaces import Cli, Json, Message
from trial import Trial, each

WAIT_MS = 60_000
IDLE_SECONDS = 1.4  # two heartbeats of a lock's queue


async def claims(t: Trial, is_large: bool = False) -> None:
    """`size` callers claim, complete and replay two keys each, or one caller a result of `size` KiB."""
    body = t.payload(t.size * 1024 if is_large else 200)

    async def use(key: str) -> None:
        await t.expect("claimed", "begin", key, key=key)
        await t.expect("completed", "complete", key, response={"status": 201, "headers": [], "body": body})
        assert (await t.expect("replay", "begin", t.name(), key=key))["response"]["body"] == body

    with t.timed(t.size if is_large else 2 * t.size):
        await each(use, t.names(1 if is_large else 2 * t.size), callers=t.size)


async def fingerprints(t: Trial) -> None:
    """A JSON request of `size` members is replayed in another order, and then changed."""
    key, document = t.name(), t.document(t.size)
    first, same, other = json.dumps(document), json.dumps(document, sort_keys=True), json.dumps(document | {"": 1})
    with t.timed(t.size):
        await t.expect("claimed", "begin", key, key=key, json=first)
        await t.expect("completed", "complete", key)
        await t.expect("replay", "begin", t.name(), key=key, json=same)
        await t.expect("mismatch", "begin", t.name(), key=key, json=other)


async def checkpoints(t: Trial) -> None:
    key, successor, data = t.name(), t.name(), t.payload(t.size * 1024)
    with t.timed(t.size):
        await t.expect("claimed", "begin", key, key=key)
        await t.expect("saved|renewed", "checkpoint", key, data=data)
        await t.expect("abandoned", "abandon", key, effect="NONE", keepCheckpoint=True)
        assert (await t.expect("claimed", "begin", successor, key=key))["checkpoint"] == data
        await t.expect("completed", "complete", successor)


async def waiting_duplicates(t: Trial) -> None:
    await t.expect("claimed", "begin", key := t.name(), key=key)
    replays = asyncio.gather(*(t.expect("replay", "begin", name, key=key, waitMs=WAIT_MS) for name in t.names(t.size)))
    await t.until_waiting(t.size)
    with t.timed(t.size):
        await t.expect("completed", "complete", key)
        await replays


async def locks(t: Trial, is_fixed: bool = False, is_handed_over: bool = False) -> None:
    """`size` callers take and release two locks each."""

    async def use(name: str) -> None:
        lock = await t.expect("acquired", "lock", name, resource=name, leaseMs=30_000, renew=not is_fixed)
        if is_handed_over:
            ticket = (await t.interface.do("handOver", name))["ticket"]
            adopted = await t.expect("acquired", "adopt", name := t.name(), ticket=ticket)
            assert int(adopted["fencingToken"]) > int(lock["fencingToken"])
        elif is_fixed:
            await t.expect("renewed", "renew", name)
        await t.expect("released", "release", name)

    with t.timed(2 * t.size):
        await each(use, t.names(2 * t.size), callers=t.size)


async def contended(t: Trial) -> None:
    resource, tokens = t.name(), list[int]()

    async def use(name: str) -> None:
        lock = await t.expect("acquired", "lock", name, resource=resource, waitMs=WAIT_MS)
        tokens.append(int(lock["fencingToken"]))
        await t.expect("released", "release", name)

    with t.timed(t.size):
        await each(use, t.names(t.size), callers=t.size)
    assert tokens == sorted(set(tokens)), "fencing tokens did not increase"


async def shared(t: Trial) -> None:
    """`size` callers take two shares of one lock each, and then release them."""
    names = t.names(2 * t.size)
    acquire = partial(t.expect, "acquired", "lock", resource=t.name(), mode="SHARED", leaseMs=30_000)
    with t.timed(len(names)):
        await each(acquire, names, callers=t.size)
        await each(partial(t.expect, "released", "release"), names, callers=t.size)


async def blocks(t: Trial, command: str) -> None:
    """Runs `size` blocks of work at once, or one under a group of `size` locks. Candidates share one election."""
    names = t.names(t.size)
    arguments: list[Message] = [{"resource": names[0] if command == "lead" else name} for name in names]
    if command == "idempotent":
        arguments = [{"key": name, "onLeaseOver": "TAKE_OVER"} for name in names]
    elif command == "lockAll":
        arguments = [{"resources": arguments, "waitMs": WAIT_MS}]
    with t.timed(t.size):
        tokens = await asyncio.gather(*(t.interface.work(command, t.name(), **each) for each in arguments))
    assert command != "lead" or len(set(tokens)) == t.size, "two leaders had the same term"


async def watchers(t: Trial) -> None:
    """`size` watchers, ten per lock, all see its new holder."""
    resources = t.names(t.size // 10)
    streams = [t.interface.watch(t.name(), resource) for resource in resources * 10]
    assert not any(await each(anext, streams))
    changes = asyncio.gather(*map(anext, streams))
    await asyncio.sleep(0.5)  # No metric says when they have all called again.
    with t.timed(t.size * IDLE_SECONDS):
        await asyncio.sleep(IDLE_SECONDS)
    await each(lambda name: t.direct.do("lock", name, resource=name, holder="new"), resources)
    assert all(leader and leader["holder"] == "new" for leader in await changes)
    await each(lambda stream: stream.aclose(), streams)


async def held_leases(t: Trial) -> None:
    """The leases would expire within the trial unless they were renewed."""
    names = t.names(t.size)
    await each(lambda name: t.expect("acquired", "lock", name, resource=name, leaseMs=6000), names)
    with t.timed(t.size * 6):
        await asyncio.sleep(6)
    await each(partial(t.expect, "released", "release"), names)


async def waiters(t: Trial, locks: int) -> None:
    await each(lambda name: t.direct.do("lock", name, resource=name, leaseMs=600_000), resources := t.names(locks))
    wait = partial(t.interface.do, "lock", waitMs=600_000)
    calls = [asyncio.create_task(wait(t.name(), resource=resources[i % locks])) for i in range(t.size)]
    await t.until_waiting(t.size)
    with t.timed(t.size * IDLE_SECONDS):
        await asyncio.sleep(IDLE_SECONDS)
    assert all(call.cancel() for call in calls), "a wait ended early"


async def listing(t: Trial, method: str) -> None:
    """Lists a store of `size` claims or locks. Every hundredth claim is uncertain."""
    names, listed = t.names(t.size), t.size // 100 if method == "ListUncertainClaims" else t.size
    if method == "ListLocks":
        await each(lambda name: t.direct.do("lock", name, resource=name, leaseMs=600_000), names)
    else:
        await each(lambda name: t.direct.do("begin", name, key=name, leaseMs=600_000), names)
        await each(partial(t.direct.do, "abandon", effect="UNKNOWN"), names[::100])
    assert isinstance(t.interface, Json)
    for _ in range(5):
        with t.timed(listed):
            assert len(await t.interface.listing(method)) == listed


async def resolve(t: Trial) -> None:
    await each(lambda name: t.direct.do("begin", name, key=name), names := t.names(t.size))
    await each(partial(t.direct.do, "abandon", effect="UNKNOWN"), names)
    assert isinstance(t.interface, Cli)
    listed = await t.interface.run("claims", "ls", "--state=uncertain", "--output=json")
    with t.timed(t.size):
        await t.interface.run("claims", "resolve", "--from=-", "--forget", "--reason=bench", "--yes", given=listed)
    assert not await t.direct.listing("ListUncertainClaims")


async def requests(t: Trial, large: str = "") -> None:
    """`size` callers post and retry two orders each, or one caller a `large` request or response."""
    action = f"big={t.size * 1024}" if large == "response" else ""
    body = json.dumps({"item": "tea", "amount": 3} | t.document(t.size if large == "request" else 1))

    async def post(key: str) -> None:
        first = await t.expect("201", action, key, json=body)
        assert (await t.expect("replay", action, key, json=body))["body"] == first["body"]

    with t.timed(t.size if large else 2 * t.size):
        await each(post, t.names(1 if large else 2 * t.size), callers=t.size)
