"""The wheel and the npm package claimlock-server, and the guide that uses them, on a machine without Rust."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.metadata import distributions
from pathlib import Path

import pytest
from packages import DIST, HERE, LICENSE, VERSION, run
from support import attempt, code_blocks

PAGE = "guides/test-your-application.md"
_, PYTHON_CI, NODE_CI, _, ARCHIVE_CI, _ = code_blocks(PAGE, "sh")
TOOLS = ["dirname", "gzip", "mkdir", "node", "npm", "npx", "redis-server", "sed", "sh", "tar", "uname"]
CLIENT, SERVER = (DIST / f"claimlock-{name}-{VERSION}.tgz" for name in ["client", "server"])


class Project:
    """An application with dist/ as its ci/, only TOOLS on its PATH, and no Claimlock variables."""

    def __init__(self, root: Path) -> None:
        self.root, self.tools = root, root / "tools"
        self.tools.mkdir()
        for name in TOOLS:
            (self.tools / name).symlink_to(shutil.which(name) or pytest.fail(f"{name} is not installed"))
        (self.tools / "python3").symlink_to(Path(sys.executable).resolve())
        (root / "ci").symlink_to(DIST)
        (root / "package.json").write_text("{}")
        # tests/system/docs runs the third block, which needs PostgreSQL.
        for name, code in zip(["conftest.py", "test_orders.py"], code_blocks(PAGE, "python")[:2], strict=True):
            (root / name).write_text(code)
        (root / "orders.test.mjs").write_text(*code_blocks(PAGE, "js"))

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        env = {name: value for name, value in os.environ.items() if not name.startswith(("CLAIMLOCK_", "PYTHON"))}
        return attempt("/bin/sh", "-ec", script, cwd=self.root, env=env | {"PATH": str(self.tools)}, timeout=600)

    def passes(self, script: str) -> str:
        result = self.attempt(script)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def fails(self, script: str) -> str:
        result = self.attempt(script)
        assert result.returncode != 0, result.stdout
        return result.stdout + result.stderr


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    yield Project(tmp_path)
    for program in Path("/proc").glob("[0-9]*/exe"):
        with suppress(OSError):
            assert not program.readlink().is_relative_to(tmp_path), "a server outlived its tests"


@pytest.mark.parametrize(
    ("script", "uninstall"),
    [(PYTHON_CI, ".venv/bin/pip uninstall --yes"), (NODE_CI, "npm uninstall --no-audit")],
    ids=["python", "node"],
)
def test_the_guide(project: Project, script: str, uninstall: str) -> None:
    # Without the script's first lines, the virtual environment is not activated.
    tests = script.splitlines()[-1]
    project.passes(script)
    assert re.search("1 passed|pass 1", project.passes(tests))

    other = project.tools / "claimlock"
    other.write_text("#!/bin/sh\necho the other server >&2\n")
    other.chmod(0o755)
    assert "the other server" in project.fails(tests), "the PATH must override the package"
    other.rename(project.root / "other")
    assert "the other server" in project.fails(f"CLAIMLOCK_BIN=./other {tests}")

    (project.tools / "redis-server").rename(project.root / "redis-server")
    assert "apt-get install redis-server" in project.fails(tests)
    (project.root / "redis-server").rename(project.tools / "redis-server")

    project.passes(f"{uninstall} claimlock-server")
    assert "package claimlock-server" in project.fails(tests)
    project.passes(ARCHIVE_CI + tests)


def test_the_wheel(project: Project, prefix: Path) -> None:
    (wheel,) = DIST.glob("claimlock_server-*.whl")
    needed = max(map(int, re.findall(r"GLIBC_2\.(\d+)", run(prefix, "objdump -p bin/claimlock"))))
    tagged = re.fullmatch(
        rf"claimlock_server-{VERSION}-py3-none-manylinux_2_(\d+)_{os.uname().machine}.whl", wheel.name
    )
    assert tagged
    assert needed <= int(tagged[1])
    assert VERSION in project.passes(f"python3 -m venv v; v/bin/pip install -q {wheel}; v/bin/claimlock --version")
    assert (project.root / "v/bin/claimlock").read_bytes() == (prefix / "bin/claimlock").read_bytes()
    (package,) = distributions(name="claimlock-server", path=list(map(str, project.root.glob("v/lib/*/site-packages"))))
    assert package.read_text("licenses/LICENSE") == LICENSE


def test_the_npm_package(project: Project, prefix: Path) -> None:
    project.passes(f"npm install --no-audit --ignore-scripts --save-optional {SERVER}")
    package = project.root / "node_modules/claimlock-server"
    assert (package / "bin/claimlock").read_bytes() == (prefix / "bin/claimlock").read_bytes()
    assert (package / "LICENSE").read_text() == LICENSE
    assert "scripts" not in json.loads((package / "package.json").read_text())
    assert VERSION in project.passes("npx --offline --no-install claimlock --version")
    # Another platform can use the same lock file.
    for platform in ["--os=darwin", "--cpu=s390x", "--libc=musl"]:
        project.passes(f"npm ci --no-audit {platform}")
        assert not package.exists(), platform


@pytest.mark.parametrize("manager", ["npm", "pnpm"])
def test_every_runner_finds_the_server_in_a_workspace(project: Project, manager: str) -> None:
    (app := project.root / "app").mkdir()
    dependencies = {"@claimlock/client": f"file:{CLIENT}", "claimlock-server": f"file:{SERVER}"}
    (app / "package.json").write_text(json.dumps({"devDependencies": dependencies | {"jest": "30", "vitest": "3"}}))
    (project.root / "package.json").write_text('{"workspaces": ["app"]}')
    (project.root / "pnpm-workspace.yaml").write_text("packages: [app]")
    shutil.copy(HERE / "node/crash.cjs", app)
    imported = 'import crash from "./crash.cjs"; import * as kit from "@claimlock/client/testing";'
    required = 'const crash = require("./crash.cjs"), kit = require("@claimlock/client/testing");'
    for name, imports in {
        "node.mjs": f'{imported} import {{ test }} from "node:test";',
        "node.cjs": f'{required} const {{ test }} = require("node:test");',
        "jest.test.js": required,
        "vitest.test.mjs": f'{imported} import {{ test }} from "vitest";',
    }.items():
        (app / name).write_text(f'{imports} test("crash", () => crash(kit));')
    project.passes({"npm": "npm install --no-audit", "pnpm": "npx --yes pnpm@10 install"}[manager])

    # From the root, from the workspace, and with the PATH that a package's script has.
    binaries = f"{app if manager == 'pnpm' else project.root}/node_modules/.bin"
    for start in ["app=app", "cd app; app=.", f"cd app; app=.; PATH={binaries}:$PATH"]:
        project.passes(f"{start}; node --test $app/node.mjs $app/node.cjs")
        project.passes(f"{start}; {binaries}/jest --rootDir $app --testTimeout 60000 jest.test.js")
        project.passes(f"{start}; {binaries}/vitest run --root $app --testTimeout 60000 vitest.test.mjs")
