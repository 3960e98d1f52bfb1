"""Checks that the examples for generated stubs follow the tutorial's rules, with a relay that alters responses."""

import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from runpy import run_path
from unittest.mock import Mock

import grpc
import pytest
from stubs import LANGUAGES
from support import ROOT, claimlock

from claimlock import Claimlock
from claimlock.testing import start_claimlock

TRACEPARENT = "00-5f1c0de2a7b94c3d8e6f0a1b2c3d4e5f-1a2b3c4d5e6f7a8b-01"
every_language = pytest.mark.parametrize("language", LANGUAGES)


class Relay(grpc.GenericRpcHandler):
    """Forwards every call. `on_reply` runs before a unary response is sent, and `on_stream` replaces a stream's."""

    def __init__(self, on_reply=lambda name, attempt, context: None, on_stream=lambda replies, context: replies):
        self.on_reply, self.on_stream = on_reply, on_stream
        self.requests, self.parents = Counter(), set()

    def service(self, details):
        name = details.method.rpartition("/")[2]
        self.parents.add(dict(details.invocation_metadata).get("traceparent"))

        def unary(request, context):
            reply = self.channel.unary_unary(details.method)(request)
            self.requests[name, request] += 1
            self.on_reply(name, self.requests[name, request], context)
            return reply

        def stream(requests, context):
            return self.on_stream(self.channel.stream_stream(details.method)(requests), context)

        if name == "KeepAlive":
            return grpc.stream_stream_rpc_method_handler(stream)
        return grpc.unary_unary_rpc_method_handler(unary)

    @contextmanager
    def serving(self, server):
        with grpc.insecure_channel(server.grpc_addr) as self.channel:
            relay = grpc.server(ThreadPoolExecutor(8), [self])
            port = relay.add_insecure_port("127.0.0.1:0")
            relay.start()
            try:
                yield f"127.0.0.1:{port}"
            finally:
                relay.stop(None).wait()


def hang(context):
    ended = threading.Event()
    if context.add_callback(ended.set):
        ended.wait()


def failing(rpc):
    """Loses every response of one RPC. The pushback ends the retries, which would otherwise last 30 s."""

    def on_reply(name, attempt, context):
        if name == rpc:
            context.set_trailing_metadata([("grpc-retry-pushback-ms", "-1")])
            context.abort(grpc.StatusCode.UNAVAILABLE, "the reply was lost")

    return on_reply


@every_language
def test_lost_replies_and_broken_streams(server, start, language):
    def lose_the_first(name, attempt, context):
        if attempt == 1:
            if name == "Complete":
                hang(context)
            context.abort(grpc.StatusCode.UNAVAILABLE, "the reply was lost")

    def break_after_one(replies, context):
        streams.append(context)
        yield next(replies)
        context.abort(grpc.StatusCode.UNAVAILABLE, "the stream broke")

    streams, relay = [], Relay(lose_the_first, break_after_one)
    with relay.serving(server) as target:
        example = start(language, target, PAGES="1", KEEP_ALIVE="1", TRACEPARENT=TRACEPARENT)
        assert example.process.wait(120) == 0
    assert example.log.count("charging") == 1
    retried = {name for (name, _), count in relay.requests.items() if count > 1}
    assert retried == {"Claim", "Complete", "AcquireLock", "RenewLock", "ReleaseLock"}
    assert len(streams) > 1
    assert relay.parents == {TRACEPARENT}


@every_language
@pytest.mark.parametrize("rpc", ["AcquireLock", "Claim"])
def test_unknown_result_frees_the_grant(server, start, language, rpc):
    relay = Relay(failing(rpc))
    with relay.serving(server) as target:
        assert start(language, target).process.wait(120) == 1
    assert relay.parents == {None}
    # A lock that was left behind would block this run until its lease expired, and a claim would fail it.
    again = start(language, server.grpc_addr, PAGES="1")
    assert again.process.wait(20) == 0
    assert "charging" in again.log


@every_language
def test_silent_stream_stops_the_work(server, start, language):
    def reply_late_then_hang(replies, context):
        reply = next(replies)
        replies.cancel()
        time.sleep(3.5)
        yield reply
        hang(context)

    with Relay(failing("RenewLock"), reply_late_then_hang).serving(server) as target:
        example = start(language, target, LEASE="8", PAGES="99", KEEP_ALIVE="1")
        assert example.process.wait(120) == 1
    assert "lost the lock: cannot renew it" in example.log
    # Half of the lease lasts eight pages. Counted from the late reply, it would last fifteen.
    assert "page 1\n" in example.log
    assert "page 13" not in example.log


def test_forced_release_stops_the_work(server, start):
    # The first renewal of this lease is due in twenty minutes, so a stream must report the loss by itself.
    examples = {
        report: start(language, server.grpc_addr, REPORT=report, PAGES="999", LEASE="3600", KEEP_ALIVE=streams)
        for language in LANGUAGES
        for streams in "01"
        for report in [f"{language}-{streams}"]
    }
    for report, example in examples.items():
        example.wait_for_log("page 3")
        claimlock("locks", "release", report, "--yes", "--reason", "test", CLAIMLOCK_ENDPOINT=server.endpoint)
        assert example.process.wait(60) == 1
        assert example.log.endswith("lost the lock: revoked by an operator\n")


@every_language
def test_no_charge_after_a_loss(server, start, language):
    def release_after_the_first_page(name, attempt, context):
        if name == "Complete":
            claimlock("locks", "release", "report", "--yes", "--reason", "test", CLAIMLOCK_ENDPOINT=server.endpoint)

    with Relay(release_after_the_first_page).serving(server) as target:
        example = start(language, target)
        assert example.process.wait(60) == 1
    assert example.log.count("charging") == 1


def test_wait_longer_than_the_lease(start):
    # gRPC retries each rotated wait by itself, so `waited` covers only a part of it.
    with start_claimlock(flags=["--max-stream-duration", "2s"]) as server, Claimlock(server.endpoint) as client:
        with client.lock("report"):
            examples = [start(language, server.grpc_addr, LEASE="6", PAGES="1") for language in LANGUAGES]
            time.sleep(12)  # Longer than the lease, and than five attempts.
            assert [example.log for example in examples] == [""] * len(examples)
        assert [example.process.wait(60) for example in examples] == [0] * len(examples)
    assert sum(example.log.count("charging") for example in examples) == 1


def test_failed_work_blocks_the_key(server):
    example, work = run_path(str(ROOT / "examples/generated-stubs/client.py")), Mock(side_effect=TimeoutError)
    with grpc.insecure_channel(server.grpc_addr) as channel:
        for error, message in [(TimeoutError, None), (example["NotHeld"], "uncertain")]:
            with pytest.raises(error, match=message):
                example["once"](example["Stub"](channel), "order", b"", work)
    work.assert_called_once()


@pytest.mark.parametrize("language", ["python", "ruby"])
def test_list_of_addresses(server, start, language):
    assert start(language, f"ipv4:{server.grpc_addr},{server.grpc_addr}", PAGES="1").process.wait(60) == 0
