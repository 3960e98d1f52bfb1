"""The package as it is built and installed."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import claimlock

_FOLDER = Path(__file__).parents[1]
_IMPORT_ALL = """
import importlib, pathlib, sys
import claimlock
folder = pathlib.Path(claimlock.__file__).parent
assert str(folder).startswith(sys.argv[1]), folder
frameworks = {"asgi", "celery", "django", "fastapi"}
for path in sorted(folder.rglob("*.py")):
    name = ".".join(path.relative_to(folder.parent).with_suffix("").parts).removesuffix(".__init__")
    top = name.split(".")[1] if "." in name else ""
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as missing:
        assert not missing.name.startswith("claimlock"), missing
        assert top in frameworks or "django" in name or "pytest" in name, (name, missing)
print(claimlock.__version__)
"""


@pytest.mark.stress
def test_a_wheel_of_the_folder_installs_and_has_all_modules(tmp_path: Path) -> None:
    pytest.importorskip("hatchling")
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet"]
    subprocess.run(
        [*pip, "wheel", "--no-build-isolation", "--no-deps", "--no-index", "--wheel-dir", str(tmp_path), str(_FOLDER)],
        check=True,
        timeout=120,
    )
    (wheel,) = tmp_path.glob("*.whl")
    names = zipfile.ZipFile(wheel).namelist()
    assert "claimlock/py.typed" in names
    assert "claimlock/v1/coordination_pb2.pyi" in names
    assert not [name for name in names if name.startswith(("tests", "conformance"))]
    target = tmp_path / "installed"
    subprocess.run(
        [*pip, "install", "--no-deps", "--no-index", "--target", str(target), str(wheel)], check=True, timeout=120
    )
    done = subprocess.run(
        [sys.executable, "-W", "error::SyntaxWarning", "-c", _IMPORT_ALL, str(target)],
        env={**os.environ, "PYTHONPATH": str(target)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip() == claimlock.__version__


def test_the_public_names_are_all_there() -> None:
    for name in claimlock.__all__:
        assert hasattr(claimlock, name)
    assert sorted(claimlock.__all__, key=str.casefold) == sorted(set(claimlock.__all__), key=str.casefold)
