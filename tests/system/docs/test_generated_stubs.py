"""Follows the tutorial for generated stubs. Needs grpcurl, Go, Ruby's gRPC packages and `make clients`.

With INSTALL=1, the tests also run the pages' install lines, on the system's own Python.
"""

import os
import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from support import ROOT, code_blocks, run

from claimlock.testing import Service, find_binary

PAGE = "getting-started/generated-stubs.md"
INSTALL = os.environ.get("INSTALL") == "1"


@pytest.fixture
def shell(server: Service, tmp_path: Path) -> Callable[[str], str]:
    """Runs a script in a directory that looks like a checkout after `make run`."""
    (tmp_path / "target/release").mkdir(parents=True)
    (tmp_path / "target/release/claimlock").symlink_to(Path(find_binary()).absolute())
    for name in ("clients", "examples", "proto"):
        (tmp_path / name).symlink_to(ROOT / name)
    if not INSTALL:
        (tmp_path / "node_modules").symlink_to(ROOT / "clients/typescript/node_modules")
    python = Path(sys.base_prefix, "bin") if INSTALL else Path(sys.executable).parent
    environment = os.environ | {"PATH": f"{python}:{os.environ['PATH']}", "CLAIMLOCK_ENDPOINT": server.endpoint}
    environment["CGO_ENABLED"] = "0"  # Reuses the other tests' build of gRPC.
    environment["MATURIN_PEP517_ARGS"] = "--profile dev"

    def execute(script: str) -> str:
        # The pages do not show an installer's progress. It goes to standard error, which a failure prints.
        script = re.sub(r".*( install |-m venv).*", r"{ \g<0>; } >&3 2>&3" if INSTALL else "", script)
        script = re.sub(r".*\bgo (tool|run) .*", r"{ \g<0>; } 2>&3", script)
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
