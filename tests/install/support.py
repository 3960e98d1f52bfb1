"""Helpers for the installation tests."""

import os
import subprocess
from pathlib import Path

HERE = Path(__file__).parent
LICENSE = (HERE.parents[1] / "LICENSE").read_text()


def run(directory: Path, command: str, *arguments: str | Path, **environment: str) -> str:
    """Runs ``command``, split at spaces, followed by ``arguments``, and returns its standard output."""
    argv = [*command.split(), *arguments]
    result = subprocess.run(
        argv, cwd=directory, env=os.environ | environment, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    assert result.returncode == 0, f"{argv} in {directory}:\n{result.stdout}\n{result.stderr}"
    return result.stdout
