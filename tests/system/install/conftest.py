"""Installs the packages outside the checkout, from dist/ and from git, as a user would."""

import os
import shutil
from pathlib import Path

import pytest
from packages import DIST, run
from support import ROOT

pytest_plugins = ["claimlock.testing.pytest_plugin"]


@pytest.fixture(scope="session", autouse=True)
def prefix(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Verifies dist/ and unpacks the binary archive, whose server the clients then use."""
    verified = run(DIST, "sha256sum --check --strict SHA256SUMS").splitlines()
    assert {line.split(":")[0] for line in verified} == set(os.listdir(DIST)) - {"SHA256SUMS"}
    directory = tmp_path_factory.mktemp("prefix")
    run(directory, "tar --strip-components=1 -xf", *DIST.glob("*-linux-*.tar.gz"))
    os.environ["CLAIMLOCK_BIN"] = str(directory / "bin/claimlock")
    return directory


@pytest.fixture(scope="session")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A git repository with the working tree's files, including uncommitted changes, and no build output."""
    copy = tmp_path_factory.mktemp("repository")
    for name in run(ROOT, "git ls-files -z --cached --others --exclude-standard").split("\0"):
        if (ROOT / name).is_file():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, copy / name, follow_symlinks=False)
    run(copy, "git init")
    run(copy, "git add --all --force")
    run(copy, "git -c user.name=test -c user.email=test@example.com commit --no-gpg-sign --message snapshot")
    return copy
