"""The Python client."""

import re
from importlib.metadata import Distribution, distributions
from pathlib import Path

import pytest
from packages import DIST, LICENSE, VERSION, WHEEL, assert_first_claim, run
from support import attempt

SDIST = DIST / f"claimlock-{VERSION}.tar.gz"
PYTHON = "venv/bin/python"
INSTALL = f"{PYTHON} -m pip install --no-compile"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    run(tmp_path, "python3 -m venv venv")
    return tmp_path


def client_in(location: Path) -> Distribution:
    (client,) = distributions(name="claimlock", path=[str(location)])
    return client


@pytest.fixture(scope="module")
def debug_build(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    # A new directory, because the sdist's fixed timestamps would let Cargo reuse the build of an earlier run.
    return {"CARGO_TARGET_DIR": str(tmp_path_factory.mktemp("target")), "MATURIN_PEP517_ARGS": "--profile dev"}


@pytest.mark.parametrize("source", ["wheel", "sdist", "git"])
def test_the_package_is_complete_and_makes_a_first_claim(
    source: str, project: Path, repository: Path, debug_build: dict[str, str]
) -> None:
    if source == "wheel":
        run(project, INSTALL, WHEEL, PATH=str(project / "venv/bin"))
    else:
        package = SDIST if source == "sdist" else f"git+{repository.as_uri()}#subdirectory=clients/python"
        on_terminal = ["-c", "import pty, sys; sys.exit(pty.spawn(sys.argv[1:]) != 0)"]
        shown = run(project, PYTHON, *on_terminal, *INSTALL.split(), package, **debug_build)
        assert re.search(r"compiling crate \d+, claimlock-python", shown)

    client = client_in(next(project.glob("venv/lib/*/site-packages")))
    assert client.read_text("licenses/LICENSE") == LICENSE
    installed = {str(path) for path in client.files or [] if ".dist-info/" not in str(path) and path.suffix != ".so"}
    assert installed == set(run(repository / "clients/python/src", "git ls-files").split())
    run(project, f"{PYTHON} -W error -c", "from claimlock import aio, asgi, testing, wsgi")
    assert_first_claim(project, PYTHON, "first.py", repository / "clients/python/README.md")


@pytest.mark.parametrize(("cargo", "reason"), [("exit 1", "no working cargo"), ("echo 1.99.0", "cargo is 1.99.0")])
def test_a_source_build_names_the_missing_tools(cargo: str, reason: str, project: Path) -> None:
    (project / "cargo").write_text(f"#!/bin/sh\n{cargo}\n")
    (project / "cargo").chmod(0o755)
    result = attempt("env", "-u", "CC", f"PATH={project}", *INSTALL.split(), SDIST, cwd=project)
    assert result.returncode != 0
    assert reason in result.stderr
    assert "a C compiler" in result.stderr


def test_the_stubs_need_the_grpc_extra_which_works_with_the_otlp_exporter(project: Path, repository: Path) -> None:
    stubs = "import claimlock.v1.coordination_pb2_grpc"
    run(project, INSTALL, WHEEL)
    assert "claimlock[grpc]" in attempt(PYTHON, "-c", stubs, cwd=project).stderr
    run(project, INSTALL, f"{WHEEL}[grpc]", "opentelemetry-exporter-otlp==1.41.*")
    run(project, f"{PYTHON} -W error -c", f"{stubs}, opentelemetry.exporter.otlp.proto.grpc.trace_exporter")
    assert_first_claim(project, PYTHON, "first.py", repository / "clients/python/README.md")


def test_the_client_tests_pass_on_the_minimum_versions(project: Path, repository: Path) -> None:
    minimum = [re.sub(r">=([\d.]+).*", r"==\1", requirement) for requirement in client_in(WHEEL).requires or []]
    tools = (
        "flask-cors flask-limiter freezegun gevent googleapis-common-protos gunicorn httpx opentelemetry-sdk "
        "opentelemetry-instrumentation-threading pytest pytest-xdist redis slowapi tenacity uvicorn uvloop"
    )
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
