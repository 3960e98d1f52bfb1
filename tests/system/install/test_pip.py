"""The Python client."""

import re
from importlib.metadata import Distribution, distributions
from pathlib import Path

import pytest
from packages import DIST, LICENSE, VERSION, assert_first_claim, run

WHEEL = DIST / f"claimlock-{VERSION}-py3-none-any.whl"
PYTHON = "venv/bin/python"
INSTALL = f"{PYTHON} -m pip install --no-compile"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    run(tmp_path, "python3 -m venv venv")
    return tmp_path


def client_in(location: Path) -> Distribution:
    (client,) = distributions(name="claimlock", path=[str(location)])
    return client


@pytest.mark.parametrize("source", ["wheel", "sdist", "git"])
def test_the_package_is_complete_and_makes_a_first_claim(source: str, project: Path, repository: Path) -> None:
    git = f"git+{repository.as_uri()}#subdirectory=clients/python"
    run(project, INSTALL, {"wheel": WHEEL, "sdist": DIST / f"claimlock-{VERSION}.tar.gz", "git": git}[source])

    client = client_in(next(project.glob("venv/lib/*/site-packages")))
    assert client.read_text("licenses/LICENSE") == LICENSE
    installed = {str(path) for path in client.files or [] if ".dist-info/" not in str(path)}
    assert installed == set(run(repository / "clients/python/src", "git ls-files").split())
    run(project, f"{PYTHON} -W error -c", "from claimlock import aio, asgi, testing, wsgi")
    assert_first_claim(project, PYTHON, "first.py", repository / "clients/python/README.md")


def test_it_works_with_the_otlp_exporter(project: Path, repository: Path) -> None:
    run(project, INSTALL, WHEEL, "opentelemetry-exporter-otlp==1.41.*")
    run(project, f"{PYTHON} -W error -c", "import claimlock, opentelemetry.exporter.otlp.proto.grpc.trace_exporter")
    assert_first_claim(project, PYTHON, "first.py", repository / "clients/python/README.md")


def test_the_client_tests_pass_on_the_minimum_versions(project: Path, repository: Path) -> None:
    minimum = [re.sub(r">=([\d.]+).*", r"==\1", requirement) for requirement in client_in(WHEEL).requires or []]
    tools = "flask-cors gunicorn httpx opentelemetry-sdk pytest pytest-xdist redis tenacity uvicorn"
    run(project, f"{INSTALL} {tools}", WHEEL, *minimum)
    # These tests themselves use newer framework features.
    excluded = [
        "dependency_commit_failure",  # FastAPI's Depends(scope=...)
        "(users_are_isolated and generator)",  # FastAPI's generator endpoints
        "annotation_defined_after_the_endpoint",  # FastAPI's deferred annotations
        "killed_worker_takeover",  # Kombu's unacked_restore_interval
    ]
    selection = ["--numprocesses=4", "--dist=loadfile", "-m", "not stress", "-k", f"not ({' or '.join(excluded)})"]
    run(repository / "clients/python", project / "venv/bin/pytest", "-q", "--disable-warnings", *selection)
