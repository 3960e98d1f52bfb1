"""Checks that .dockerignore admits every file that the last debug build of the binary read."""

import re
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from support import ROOT

TARGET = ROOT / "target/debug"
BUILD = TARGET / "build"
PATTERNS = [line for line in (ROOT / ".dockerignore").read_text().splitlines() if line and not line.startswith("#")]


def is_admitted(path: Path, patterns: list[str]) -> bool:
    """The last pattern that matches the path or one of its parents decides."""
    admitted = True
    for pattern in patterns:
        assert "**" not in pattern, "this check does not support **"
        parts = Path(pattern.lstrip("!/")).parts
        if len(parts) <= len(path.parts) and all(map(fnmatchcase, path.parts, parts, strict=False)):
            admitted = pattern.startswith("!")
    return admitted


def newest(pattern: str, containing: str) -> str:
    """The text of the newest matching file, because Cargo keeps those of earlier builds and of Clippy."""
    for file in sorted(BUILD.glob(pattern), key=lambda file: -file.stat().st_mtime):
        if containing in (text := file.read_text()) and "clippy.toml" not in text:
            return text
    raise AssertionError(f"no {pattern} in {BUILD}; run `cargo build` first")


@pytest.fixture(scope="module")
def inputs() -> set[Path]:
    # Cargo loads every workspace member, and fails if one has no target.
    members = re.search(r"^members = \[(.*?)\]", (ROOT / "Cargo.toml").read_text(), re.MULTILINE | re.DOTALL)
    names = ["Cargo.toml", "Cargo.lock", "rust-toolchain.toml", ".cargo/config.toml"]
    for member in (path for pattern in re.findall(r'"(.*?)"', members[1]) for path in ROOT.glob(pattern)):
        names += [f"{member}/Cargo.toml", f"{member}/src/lib.rs", f"{member}/src/main.rs"]
    # Dependency files list each source as a rule of its own. Those of test builds name no .rlib.
    for pattern, containing in [
        ("claimlock/*/out/claimlock.d", "src/main.rs"),
        ("claimlock/*/out/claimlock-*.d", ".rlib:"),
        ("claimlock-client/*/out/claimlock_client-*.d", ".rlib:"),
        *((f"claimlock-{crate.name}/*/out/*.d", ".rlib:") for crate in (ROOT / "crates").iterdir()),
        ("claimlock/*/out/build_script_build.d", "build.rs"),
    ]:
        names += re.findall(r"^(.+):$", newest(pattern, containing), re.MULTILINE)
    names += re.findall(r"rerun-if-changed=(.+)", newest("claimlock/*/run/stdout", "rerun-if-changed"))

    paths = {(ROOT / name).resolve() for name in names}
    paths |= {file for path in paths for file in path.rglob("*")}
    sources = {path for path in paths if path.is_relative_to(ROOT) and not path.is_relative_to(TARGET.resolve())}
    # The images take the commit from a build argument instead of from git.
    return {path.relative_to(ROOT) for path in sources if path.is_file() and ".git" not in path.parts}


def test_every_build_input_is_admitted(inputs):
    assert sorted(path for path in inputs if not is_admitted(path, PATTERNS)) == []


@pytest.mark.parametrize("exception", [pattern for pattern in PATTERNS if pattern.startswith("!")])
def test_removing_an_exception_is_detected(inputs, exception):
    patterns = [pattern for pattern in PATTERNS if pattern != exception]
    assert not all(is_admitted(path, patterns) for path in inputs)
