"""Helpers for the installation tests."""

import os
import re
import subprocess
from pathlib import Path

from claimlock.testing import start_claimlock

HERE = Path(__file__).parent
LICENSE = (HERE.parents[2] / "LICENSE").read_text()
DIST = HERE.parents[2] / "dist"
VERSION = re.search(r'^version = "(.*)"', (HERE.parents[2] / "Cargo.toml").read_text(), re.MULTILINE)[1]


def run(directory: Path, command: str | Path, *arguments: str | Path, **environment: str) -> str:
    """Runs a command and returns its standard output. A string ``command`` is split at spaces."""
    argv = [*(command.split() if isinstance(command, str) else [command]), *arguments]
    result = subprocess.run(
        argv, cwd=directory, env=os.environ | environment, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    assert result.returncode == 0, f"{argv} in {directory}:\n{result.stdout}\n{result.stderr}"
    return result.stdout


def assert_first_claim(directory: Path, interpreter: str, program: str, readme: Path) -> None:
    """Saves the README's first claim as ``program`` and runs it twice on a new server; the second run must replay."""
    example = re.search(r"^## A first claim\n.*?^```\w+\n(.*?)^```", readme.read_text(), re.MULTILINE | re.DOTALL)
    assert example
    with start_claimlock() as server:
        (directory / program).write_text(example[1].replace("http://127.0.0.1:7420", server.endpoint))
        first, second = (run(directory, interpreter, program).lower() for _ in range(2))
    assert first.endswith(" false\n")
    assert second == first.replace("false", "true")
