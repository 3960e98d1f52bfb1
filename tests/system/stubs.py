"""Builds the programs of examples/generated-stubs, each with stubs of its own."""

import os
import shutil
import sys
from pathlib import Path

from support import ROOT, run

LANGUAGES = ["python", "ruby", "go"]


def build(language: str, directory: Path) -> list[str]:
    """Returns the command, which must run in ``directory``."""
    shutil.copytree(ROOT / "examples/generated-stubs", directory, dirs_exist_ok=True)

    def generate(*command: str) -> None:
        run(*command, "-I", ROOT / "proto", "claimlock/v1/coordination.proto", cwd=directory)

    if language == "python":
        generate(sys.executable, "-m", "grpc_tools.protoc", "--python_out=.", "--grpc_python_out=.")
        (directory / "claimlock/__init__.py").touch()
        return [sys.executable, "client.py"]
    if language == "ruby":
        plugin = shutil.which("grpc_ruby_plugin")
        generate("protoc", "--ruby_out=.", "--grpc_out=.", f"--plugin=protoc-gen-grpc={plugin}")
        return ["ruby", "-I.", "client.rb"]

    def go(*arguments: str) -> str:
        return run("go", *arguments, cwd=directory, env=os.environ | {"CGO_ENABLED": "0"}).strip()

    (directory / "gen").mkdir(exist_ok=True)
    for name in ("go", "go-grpc"):
        plugin = go("tool", "-n", f"protoc-gen-{name}")
        generate("protoc", f"--plugin=protoc-gen-{name}={plugin}", f"--{name}_out=paths=source_relative:gen")
    go("build", "-o", "client")
    return ["./client"]
