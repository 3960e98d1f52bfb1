"""Renewals during a client's own burst. The conformance suite checks that they have their own connection."""

import asyncio
import socket

import pytest

from claimlock import Claimlock, Request
from claimlock._core.lease import keep_alive
from claimlock._core.transport import channel, transport
from claimlock._core.util import event_loop
from claimlock.v1 import coordination_pb2 as pb

from .conftest import eventually

NEW_CALLS = {
    "claim": lambda client, key: client.begin(Request(key, on_lease_over="take_over")),
    "lock": lambda client, key: client.lock(key),
    "raw": lambda client, key: client.claim(pb.ClaimRequest(key=key)),
}


@pytest.mark.parametrize("pipeline", [False, True])
@pytest.mark.parametrize("kind", NEW_CALLS)
def test_renewal_overtakes_burst(claimlock_service, name, monkeypatch, kind, pipeline) -> None:
    async def burst() -> None:
        claim = (await client.as_async().begin(Request(name, on_lease_over="take_over"))).claim
        call = connection.sender.call
        monkeypatch.setattr(connection.sender, "call", lambda method, *args: sent.append(method) or call(method, *args))
        connection.runtime.pause()
        calls = [NEW_CALLS[kind](client.as_async(), f"{name}-{i}") for i in range(20)]
        ended = asyncio.gather(*calls, claim.save_checkpoint(b"half"))
        await asyncio.sleep(0)
        connection.runtime.resume()
        await ended

    with Claimlock(claimlock_service.endpoint, pipeline=pipeline, call_timeout=60) as client:
        connection, sent = client._core.connection(), []
        asyncio.run(burst())
    assert sent.index("RenewClaim") <= event_loop.STARTS_PER_ITERATION


def test_second_connection_refused(claimlock_proxy, name, monkeypatch) -> None:
    monkeypatch.setattr(keep_alive, "_RESPONSE_TIMEOUT", 3600)
    monkeypatch.setattr(channel, "_CONNECT_TIME", 3600)
    monkeypatch.setattr(transport, "_SHARE_FOR", 3600)
    monkeypatch.setattr("claimlock._core.transport.call.ATTEMPT_TIMEOUT", 3600)
    with Claimlock(claimlock_proxy.endpoint, call_timeout=60) as client:
        client.claim(pb.ClaimRequest(key=name))
        claimlock_proxy._listener.shutdown(socket.SHUT_RDWR)
        stream = client._core.connection().keep_alive
        with client.lock(name, lease=600):
            eventually(lambda: stream._state.name == "ACTIVE")
