"""The packages in dist/, and the projects that install them."""

import os
import re
from pathlib import Path

import support
from support import ROOT

from claimlock.testing import start_claimlock

HERE = Path(__file__).parent
LICENSE = (ROOT / "LICENSE").read_text()
DIST = ROOT / "dist"
VERSION = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
(WHEEL,) = DIST.glob(f"claimlock-{VERSION}-cp315-abi3-manylinux_*.whl")


def run(directory: Path, command: str | Path, *arguments: str | Path, **environment: str) -> str:
    """Runs a command and returns its standard output. A string ``command`` is split at spaces."""
    argv = [*(command.split() if isinstance(command, str) else [command]), *arguments]
    return support.run(*argv, cwd=directory, env=os.environ | environment)


def assert_first_claim(directory: Path, interpreter: str, program: str, readme: Path) -> None:
    """Saves the README's first claim as ``program`` and runs it twice on a new server; the second run must replay."""
    example = re.search(r"^## A first claim\n.*?^```\w+\n(.*?)^```", readme.read_text(), re.MULTILINE | re.DOTALL)
    assert example
    with start_claimlock() as server:
        (directory / program).write_text(example[1].replace("http://127.0.0.1:7420", server.endpoint))
        first, second = (run(directory, interpreter, program).lower() for _ in range(2))
    assert first.endswith(" false\n")
    assert second == first.replace("false", "true")
