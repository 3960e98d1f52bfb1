"""Installs the packages outside the checkout, from the package registries, as a user would."""

import shutil
from pathlib import Path

import pytest
from support import run

pytest_plugins = ["claimlock.testing.pytest_plugin"]


@pytest.fixture(scope="session")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A git repository with the working tree's files, including uncommitted changes, and no build output."""
    checkout, copy = Path(__file__).parents[2], tmp_path_factory.mktemp("repository")
    for name in run(checkout, "git ls-files -z --cached --others --exclude-standard").split("\0"):
        if (checkout / name).is_file():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(checkout / name, copy / name, follow_symlinks=False)
    run(copy, "git init")
    run(copy, "git add --all --force")
    run(copy, "git -c user.name=test -c user.email=test@example.com commit --no-gpg-sign --message snapshot")
    return copy
