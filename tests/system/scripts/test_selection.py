"""Checks what `make lint` finds, what `make test-affected` selects, and what `make test-rest` skips without a tool."""

import os
import shutil
import subprocess

import pytest
from support import ROOT, attempt


def shell(command, directory):
    env = {"PATH": f"{directory}/.git:{os.environ['PATH']}"}
    return subprocess.check_output(["bash", "-ec", command], cwd=directory, env=env, text=True)


@pytest.mark.parametrize("state", ["true", "git add .", "git add . && git commit -qm change"])
@pytest.mark.parametrize(
    ("path", "selected", "left_out"),
    [
        ("clients/python/src/a b.py", "python-lint selected-tests TOOLCHAINS=python", "clippy"),
        ("clients/python/native/lib.rs", "clippy python-client", "test-ci"),
        ("clients/rust/src/lib.rs", "TOOLCHAINS=python rust", "test-ci"),
        ("lua/quorum_commit.lua", "test(quorum)", "ledger"),
        ("src/ledger.rs", "test(ledger)", "quorum"),
        ("tests/it/cli/doctor.rs", "^(cli)::", "server"),
        ("README.md", "^(docs)::", "clippy"),
        ("examples/generated-stubs/client.py", "test(generated_stubs)", "clippy"),
        ("tests/system/stubs.py", "test(generated_stubs)", "clippy"),
        ("site/.vitepress/config.ts", "test-docs", "clippy"),
        ("proto/new.proto", "--no-print-directory test-ci\n", "FILTER"),
    ],
)
def test_affected(tmp_path, state, path, selected, left_out):
    (tmp_path / "scripts").mkdir()
    shutil.copy(ROOT / "scripts/test-affected.sh", tmp_path / "scripts")
    steps = f"""
        git init -qb main && git config user.name test && git config user.email test@example.com
        git add . && git commit -qm base && git switch -qc topic
        ln -s /bin/echo .git/make
        install -D /dev/null '{path}'
        {state}
        scripts/test-affected.sh
    """
    output = shell(steps, tmp_path)
    assert selected in output
    assert left_out not in output


COMMANDS = {"node": "node_modules", "python": ".venv", "go": "go -C", "java": "mvn ", "valkey": "valkey/server"}


@pytest.mark.parametrize("tool", COMMANDS)
def test_gate_skips_only_missing_tool(tool):
    plan = shell(f"make --dry-run --always-make gate MISSING_TOOLS={tool}", ROOT)
    assert [name for name, command in COMMANDS.items() if command not in plan] == [tool]
    assert f"SKIPPED without {tool}" in plan.splitlines()[-1]


def test_service_tests_need_no_other_toolchain():
    plan = shell("make --dry-run --always-make test", ROOT)
    assert "cargo test" in plan
    assert [word for word in [*COMMANDS.values(), "nextest", "clippy", "lint.sh"] if word in plan] == []


@pytest.mark.parametrize(("language", "extension"), [("python", "py"), ("scripts", "sh")])
def test_lint_finds_a_new_directory(tmp_path, language, extension):
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    for name in ["clients", "tests"]:
        (tmp_path / name).symlink_to(ROOT / name)
    shell(f"mkdir 'a b' && echo '(' | tee 'a b'/{{added,older}}.{extension}", tmp_path)
    shell(f"(ls scripts/*.* && echo 'a b/older.{extension}') >scripts/lint-exempt.txt", tmp_path)
    result = attempt(tmp_path / "scripts/lint.sh", language)
    assert result.returncode != 0
    assert "a b/added" in result.stdout
    assert "a b/older" not in result.stdout
