"""The build backend: maturin, with a check of the tools and progress on the terminal."""

import os
import re
import subprocess
import sys
import threading
import time
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TextIO

import maturin
from maturin import build_editable, build_sdist, prepare_metadata_for_build_wheel

__all__ = ["build_editable", "build_sdist", "build_wheel", "prepare_metadata_for_build_wheel"]


def version_of(program: str) -> str:
    """The output of ``--version``, which is empty if the program does not work."""
    try:
        return subprocess.run([program, "--version"], stdout=subprocess.PIPE, text=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        return ""


def check_tools() -> None:
    # An sdist has this file beside the workspace's manifest, and a checkout has it two levels below.
    manifests = (tomllib.loads(Path(directory, "Cargo.toml").read_text()) for directory in (".", "../.."))
    minimum = next(manifest["workspace"] for manifest in manifests if "workspace" in manifest)["package"][
        "rust-version"
    ]
    missing = []
    found = re.search(r"\d+\.\d+\.\d+", version_of("cargo"))
    if not found:
        missing.append(f"Rust {minimum} or newer: no working cargo is on PATH. Install it from https://rustup.rs")
    elif [*map(int, found[0].split("."))] < [*map(int, minimum.split("."))]:
        missing.append(f"Rust {minimum} or newer: cargo is {found[0]}. Run `rustup update`, or see https://rustup.rs")
    # On Windows, Rust locates Visual Studio itself, and reports if it is missing.
    if os.name != "nt" and "CC" not in os.environ and not version_of("cc"):
        missing.append(
            "a C compiler: no working cc is on PATH. Install gcc and libc6-dev, or Xcode's command-line tools"
        )
    if missing:
        sys.exit("\n  - ".join(["error: claimlock has a Rust extension. Install a wheel, or these tools:", *missing]))


def relay(pipe: int, log: int, terminal: TextIO) -> None:
    """Copies Cargo's output to the log, and a line to the terminal every few seconds."""
    crates, due = 0, 0.0
    with open(pipe, "rb") as lines, open(log, "wb", buffering=0) as copy, terminal:
        print("\nclaimlock: compiling the Rust extension, which takes a few minutes", file=terminal, flush=True)
        for line in lines:
            copy.write(line)
            if crate := re.search(rb"Compiling\S* (\S+)", line):
                crates += 1
                if time.monotonic() > due or crate[1].startswith(b"claimlock"):
                    # The carriage return overwrites pip's spinner.
                    print(f"\rclaimlock: compiling crate {crates}, {crate[1].decode()}", file=terminal, flush=True)
                    due = time.monotonic() + 5


def build_wheel(
    wheel_directory: str, config_settings: Mapping[str, Any] | None = None, metadata_directory: str | None = None
) -> str:
    # pip and uv show a backend's output only after a failure, so progress goes directly to the terminal.
    try:
        terminal = open("CONOUT$" if os.name == "nt" else "/dev/tty", "w")  # noqa: SIM115
    except OSError:
        return maturin.build_wheel(wheel_directory, config_settings, metadata_directory)
    (reader, writer), stderr = os.pipe(), os.dup(2)
    thread = threading.Thread(target=relay, args=(reader, os.dup(2), terminal), daemon=True)
    thread.start()
    os.dup2(writer, 2)
    os.close(writer)
    try:
        return maturin.build_wheel(wheel_directory, config_settings, metadata_directory)
    finally:
        os.dup2(stderr, 2)
        # A compiler cache's daemon may keep the pipe open.
        thread.join(5)


# This precedes every hook, because maturin would download a toolchain if cargo were missing.
check_tools()
os.environ["MATURIN_NO_MISSING_BUILD_BACKEND_WARNING"] = "1"
