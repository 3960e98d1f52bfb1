"""Runs install-needs.sh on a PATH that has only basic utilities and stubs, so that it installs nothing."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from support import ROOT

SCRIPT = ROOT / "scripts/install-needs.sh"
UTILITIES = ["bash", "cut", "dirname", "echo", "env", "ln", "mkdir", "mktemp", "rm", "sort", "uname", "xargs"]
NOBODY = 65534


@pytest.fixture
def home():
    # An unprivileged user cannot enter root's tmp_path.
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        home.chmod(0o777)
        shutil.copy(SCRIPT, home)
        yield home


def install(home, needs, stubs, **env):
    # The stub for grep hides this machine's Debian version.
    for name, body in {"cargo": "", "cc": "", "grep": "exit 1", "sleep": "", **stubs}.items():
        (home / name).write_text(f"#!/bin/sh\n{body}\n")
        (home / name).chmod(0o755)
    for name in UTILITIES - stubs.keys():
        (home / name).symlink_to(shutil.which(name))
    return subprocess.run(
        [home / SCRIPT.name, *needs.split()],
        env={"PATH": home, "HOME": home, "TMPDIR": home, "TOOLS_DIR": home, **env},
        cwd=home,
        user=NOBODY if os.geteuid() == 0 else None,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


APT_COMMAND = "apt-get install -y --no-install-recommends php-cli prometheus redis-server"


@pytest.mark.parametrize(
    ("stubs", "command"),
    [
        ({"apt-get": ""}, APT_COMMAND),
        ({"apt-get": "", "sudo": "exit 1"}, APT_COMMAND),
        ({"apt-get": "", "apt-cache": "echo found"}, APT_COMMAND.replace("prometheus", "promtool")),
        ({"uname": "echo Darwin"}, "brew install php prometheus redis"),
    ],
)
def test_one_command_without_root(home, stubs, command):
    result = install(home, "build redis-server promtool --optional php", stubs)
    assert result.returncode == 1
    _, printed = result.stderr.splitlines()
    assert printed.endswith(command)


@pytest.mark.parametrize("stubs", [{"apt-get": ""}, {"apt-get": "exit 100", "sudo": '"$@"'}])
@pytest.mark.parametrize(("ci", "expected"), [("", (0, "java valkey\n")), ("true", (1, ""))])
def test_unavailable_optional_tools(home, stubs, ci, expected):
    result = install(home, "build --optional java go valkey", {"go": "", **stubs}, CI=ci)
    assert (result.returncode, result.stdout) == expected


@pytest.mark.parametrize("server", ["valkey-server", "valkey-check-rdb"])
def test_valkey_without_micromamba(home, server):
    assert install(home, "valkey", {server: ""}).returncode == 0
    assert (home / "valkey/server/redis-server").readlink() == home / server


def test_waits_for_apt_lock(home):
    locked_once = '[ -e "$1" ] || { >"$1"; echo "E: Could not get lock" >&2; exit 100; }; echo "$*" >"$1"'
    assert install(home, "curl", {"apt-get": locked_once, "sudo": '"$@"'}).returncode == 0
    assert "curl" in (home / "install").read_text()


def test_failed_download_leaves_nothing(home):
    stubs = {"apt-get": '[ "$1" != download ] || exit 100', "sudo": '"$@"'}
    assert install(home, "etcd", stubs).returncode == 100
    assert not list(home.glob("tmp.*"))
