"""Follows the tutorial for generated stubs, and runs its example under faults. Needs grpcurl and `make clients`.

With INSTALL=1, the tests also run the pages' install lines, on the system's own Python.
"""

import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from runpy import run_path
from subprocess import CompletedProcess
from unittest.mock import Mock

import grpc
import pytest
from support import ROOT, attempt, code_blocks, run

from claimlock import Claimlock
from claimlock.testing import Service, find_binary, start_claimlock

PAGE = "getting-started/generated-stubs.md"
EXAMPLE = ROOT / "examples/generated-stubs/client.py"
INSTALL = os.environ.get("INSTALL") == "1"
Messages = Iterator[bytes]


@pytest.fixture
def server() -> Iterator[Service]:
    with start_claimlock() as server:
        yield server


@pytest.fixture
def shell(server: Service, tmp_path: Path) -> Callable[[str], str]:
    """Runs a script in a directory that looks like a checkout after `make run`."""
    (tmp_path / "target/release").mkdir(parents=True)
    (tmp_path / "target/release/claimlock").symlink_to(Path(find_binary()).absolute())
    for name in ("clients", "examples", "proto"):
        (tmp_path / name).symlink_to(ROOT / name)
    if not INSTALL:
        (tmp_path / "node_modules").symlink_to(ROOT / "clients/typescript/node_modules")
    python = "/usr/bin" if INSTALL else Path(sys.executable).parent
    environment = os.environ | {"PATH": f"{python}:{os.environ['PATH']}", "CLAIMLOCK_ENDPOINT": server.endpoint}

    def execute(script: str) -> str:
        # The pages do not show an installer's progress. It goes to standard error, which a failure prints.
        script = re.sub(r".*( install |-m venv).*", r"{ \g<0>; } >&3 2>&3" if INSTALL else "", script)
        script = "exec 3>&2 2>&1\n" + script.replace("127.0.0.1:7420", server.grpc_addr)
        return run("bash", "-eo", "pipefail", "-c", script, cwd=tmp_path, env=environment, timeout=900)

    return execute


def assert_output(expected: str, actual: str) -> None:
    assert re.fullmatch(re.escape(expected).replace("…", r"\d+"), actual), actual


def test_tutorial(shell: Callable[[str], str]) -> None:
    assert_output("".join(code_blocks(PAGE, "text")), shell("".join(code_blocks(PAGE, "sh"))))


@pytest.mark.skipif(not INSTALL, reason="needs INSTALL=1")
@pytest.mark.parametrize("page", ["../README", "../clients/python/README", "getting-started/exactly-once"])
def test_client_install(shell: Callable[[str], str], page: str) -> None:
    [script] = [block for block in code_blocks(f"{page}.md", "sh") if "pip install" in block]
    shell(re.sub(".*psql.*", "", script).replace("/path/to/claimlock", ".") + "python3 -c 'import claimlock.aio'")


def test_json_samples_in_grpcurl(shell: Callable[[str], str]) -> None:
    [script], [response] = code_blocks("grpc.md", "sh"), code_blocks("grpc.md", "json")
    [function] = re.findall(r"`(call\(\) .*?)`", (ROOT / "docs/grpc.md").read_text())
    script = function + script[script.index("\n") :]
    script += f"""call Complete '{{"key":"unclaimed","claimToken":"'$token'","response":{response}}}' # lost"""
    assert re.findall(r'^  "(\w+)"', shell(script), re.MULTILINE) == re.findall(r"# (\w+)", script)


class Relay(grpc.GenericRpcHandler):
    """Forwards every call, but drops the first reply to each distinct request, and lets `fault` alter the streams."""

    def __init__(self, fault: Callable[[Messages, grpc.ServicerContext], Messages]) -> None:
        self.fault = fault
        self.requests: Counter[tuple[str, bytes]] = Counter()

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        name = details.method.rpartition("/")[2]
        assert name == "Check" or "traceparent" in dict(details.invocation_metadata)

        def unary(request: bytes, context: grpc.ServicerContext) -> bytes:
            reply = self.channel.unary_unary(details.method)(request)
            self.requests[name, request] += 1
            if name != "Check" and self.requests[name, request] == 1:
                if name == "Complete":
                    hang(context)
                context.abort(grpc.StatusCode.UNAVAILABLE, "the reply was lost")
            return reply

        def stream(requests: Messages, context: grpc.ServicerContext) -> Messages:
            return self.fault(self.channel.stream_stream(details.method)(requests), context)

        if name == "KeepAlive":
            return grpc.stream_stream_rpc_method_handler(stream)
        return grpc.unary_unary_rpc_method_handler(unary)

    def run_example(self, server: Service) -> CompletedProcess[str]:
        with grpc.insecure_channel(server.grpc_addr) as self.channel:
            relay = grpc.server(ThreadPoolExecutor(8), [self])
            port = relay.add_insecure_port("127.0.0.1:0")
            environment = os.environ | {"CLAIMLOCK_ENDPOINT": f"127.0.0.1:{port}"}
            relay.start()
            try:
                return attempt(sys.executable, EXAMPLE, env=environment, timeout=120)
            finally:
                relay.stop(None).wait()


def hang(context: grpc.ServicerContext) -> None:
    ended = threading.Event()
    if context.add_callback(ended.set):
        ended.wait()


def test_lost_replies_and_broken_streams(server: Service) -> None:
    def break_after_one(replies: Messages, context: grpc.ServicerContext) -> Messages:
        yield next(replies)
        context.abort(grpc.StatusCode.UNAVAILABLE, "the stream broke")

    relay = Relay(break_after_one)
    result = relay.run_example(server)
    assert result.returncode == 0, result.stderr
    assert_output(code_blocks(PAGE, "text")[0].partition("trace id")[0], result.stdout)
    retried = {name for (name, _), count in relay.requests.items() if count > 1}
    assert retried == {"Claim", "Complete", "Abandon", "AcquireLock", "RenewLock", "ReleaseLock"}


def test_silent_stream_stops_the_work(server: Service) -> None:
    def reply_late_then_hang(replies: Messages, context: grpc.ServicerContext) -> Messages:
        reply = next(replies)
        replies.cancel()
        # A client that counted the lease from this reply would write page 4.
        time.sleep(4.5)
        yield reply
        hang(context)

    result = Relay(reply_late_then_hang).run_example(server)
    assert (result.returncode, result.stderr) == (1, "lost the lock: the lease was not renewed in time\n")
    assert "page 1" in result.stdout
    assert "page 4" not in result.stdout
    with Claimlock(server.endpoint) as client:
        client.lock("monthly-report", wait=30).release()


def test_unknown_effect_blocks_the_key(server: Service) -> None:
    example, work = run_path(str(EXAMPLE)), Mock(side_effect=TimeoutError)
    with grpc.insecure_channel(server.grpc_addr) as channel:
        for error, message in [(TimeoutError, None), (example["NotHeld"], "uncertain")]:
            with pytest.raises(error, match=message):
                example["once"](example["Stub"](channel), "order", b"", work)
    work.assert_called_once()
