"""Closing with running work, errors in worker pools, and other event loops and signal settings."""

import asyncio
import concurrent.futures
import inspect
import pickle
from typing import Any

import pytest
import uvloop

from claimlock import Claimlock, ErrorKind, LeaseLost, Loss, LossReason, Request, Response, errors, outcome
from claimlock.testing import Service

from .operator_ import force_release
from .test_processes import GEVENT, run


@pytest.mark.parametrize("cls", [it for it in vars(errors).values() if hasattr(it, "with_traceback")])
def test_errors_survive_pickling(cls: Any) -> None:
    values = {"kind": ErrorKind.QUOTA, "retry_after": 1, "loss": Loss(LossReason.FORCED), "response": Response(201)}
    error = cls("text", **{name: values[name] for name in values.keys() & inspect.signature(cls.__init__).parameters})
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (cls, "text", vars(error))


@pytest.mark.parametrize("pipeline", [False, True])
def test_close_keeps_a_running_lock(claimlock_service: Service, name: str, pipeline: bool) -> None:
    with Claimlock(claimlock_service.endpoint, pipeline=pipeline) as client:
        with concurrent.futures.ThreadPoolExecutor() as pool, client.lock(name) as lock:
            waiter = pool.submit(lock.lost.wait, 20)
            client.close(0.2)
            assert (waiter.result(), lock.lost.reason) == (True, LossReason.RELEASED)
            assert client.try_lock(name) is None
        assert client.try_lock(name)


def test_client_and_handles_explain_pickling(claimlock_client: Claimlock, name: str) -> None:
    with claimlock_client.lock(name) as lock:
        for value in (claimlock_client, lock):
            with pytest.raises(TypeError, match=r"cannot pickle or deep-copy .* in the other process"):
                pickle.dumps(value)


def test_call_that_races_with_close_gets_no_grant(claimlock_client: Claimlock, name: str, monkeypatch) -> None:
    """Nothing would renew the grant, or report its loss."""
    connection = claimlock_client._core.connection()
    monkeypatch.setattr(claimlock_client._core, "connection", lambda: connection)
    claimlock_client.close()
    with concurrent.futures.ThreadPoolExecutor() as pool, pytest.raises(errors.Unavailable, match="was closed"):
        pool.submit(claimlock_client.lock, name).result()


def test_close_keeps_a_running_claim(claimlock_client: Claimlock, name: str) -> None:
    def work(claim: Any) -> None:
        claimlock_client.close(0.2)
        assert isinstance(claimlock_client.begin(Request(name, on_lease_over="take_over")), outcome.InFlight)

    assert [claimlock_client.idempotent(Request(name, on_lease_over="take_over"), work).replayed for _ in range(2)] == [
        False,
        True,
    ]


@pytest.mark.parametrize("prelude", [GEVENT, ""], ids=["patched first", "imported first"])
def test_gevent(claimlock_service: Service, name: str, prelude: str) -> None:
    program = f"""
        import gevent
        {GEVENT}
        client = Claimlock(endpoint)
        def work():
            with client.lock(name, wait=10) as lock:
                assert not lock.lost.wait(0.05)
                asyncio.run(asyncio.sleep(0.05))
        gevent.joinall([gevent.spawn(work) for _ in range(3)], raise_error=True)
        """
    run(claimlock_service, name, program, prelude=prelude)


class _LoopWithoutReaders(asyncio.SelectorEventLoop):
    """Like the default loop on Windows."""

    add_reader = asyncio.AbstractEventLoop.add_reader


@pytest.mark.parametrize("new_loop", [_LoopWithoutReaders, uvloop.new_event_loop])
def test_other_event_loops(claimlock_service: Service, async_claimlock_client, name: str, new_loop: Any) -> None:
    async def main() -> None:
        async with async_claimlock_client.lock(name), asyncio.timeout(0.1):
            with pytest.raises(asyncio.CancelledError):
                await async_claimlock_client.lock(name)
        with pytest.raises(LeaseLost):
            async with asyncio.timeout(20), async_claimlock_client.lock(name, lease=3, wait=5):
                force_release(claimlock_service, name)
                await asyncio.Future()

    asyncio.run(main(), loop_factory=new_loop)


def test_broken_connection_raises_no_sigpipe(claimlock_service: Service, name: str) -> None:
    program = """
        import socket
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        listener = socket.create_server(("127.0.0.1", 0))
        def reset():
            while True:
                listener.accept()[0].close()
        threading.Thread(target=reset, daemon=True).start()
        for _ in range(50):
            with Claimlock(f"http://127.0.0.1:{listener.getsockname()[1]}", call_timeout=0.05) as client:
                with contextlib.suppress(CallFailed):
                    client.try_lock(name, token="t" * 16)
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])
        """
    run(claimlock_service, name, program)
