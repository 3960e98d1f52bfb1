"""Builds both images with buildah, from the files that .dockerignore admits, and runs them. Needs root."""

import json
import os
import re
import shutil
import signal
from contextlib import contextmanager
from pathlib import Path

import pytest
from support import ROOT, attempt, daemon, once, redis, run, wait_until_ready

# Keeps the base filesystems and Cargo's cache mounts between runs.
CACHE = ROOT / "target/images"
TARGETS = ["slim", "embedded"]
CARGO = ["--env=CARGO_HOME=/usr/local/cargo", "--env=CARGO_INCREMENTAL=0", "--env=CARGO_PROFILE_DEV_DEBUG=0"]
OPT_OUTS = ["CLAIMLOCK_INSECURE", "CLAIMLOCK_NO_CREDENTIALS"]
LOOPBACK = ["--env=CLAIMLOCK_GRPC_ADDR=127.0.0.1:0", "--env=CLAIMLOCK_HTTP_ADDR=127.0.0.1:0"]


@pytest.fixture(scope="module")
def buildah(tmp_path_factory):
    """The command for a private image store that holds both images."""
    store = tmp_path_factory.mktemp("images")
    buildah = ["env", "BUILDAH_ISOLATION=chroot", f"TMPDIR={CACHE}", "buildah", "--storage-driver=vfs"]
    buildah += [f"--root={store}/root", f"--runroot={store}/run"]
    suites = re.findall(r"^ARG (?:BUILD_BASE=.*-|EMBEDDED_BASE=.*:)([a-z]+)", (ROOT / "Dockerfile").read_text(), re.M)
    bases = CACHE / "-".join([*suites, run("rustc", "--version").split()[1]])
    run(Path(__file__).with_name("bases.sh"), bases, *suites)

    try:
        arguments = ["--build-arg=PROFILE=dev", "--build-arg=CLAIMLOCK_COMMIT=abc1234"]
        for base in ["build", *TARGETS]:
            container = run(*buildah, "from", "scratch").strip()
            run(*buildah, "copy", container, bases / base, "/")
            run(*buildah, "config", "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", container)
            if base == "build":
                run(*buildah, "config", *CARGO, container)
            run(*buildah, "commit", "--rm", container, f"{base}-base")
            arguments.append(f"--build-arg={base.upper()}_BASE=localhost/{base}-base")
        # Only Docker's format stores HEALTHCHECK. The cache mounts share one compilation between the targets.
        for target in TARGETS:
            options = ["--pull-never", "--format=docker", f"--target={target}", f"--tag={target}"]
            run(*buildah, "build", *options, *arguments, ROOT)
        yield buildah
    finally:
        shutil.rmtree(store)


def config(buildah, image):
    return json.loads(run(*buildah, "inspect", "--type=image", image))["Docker"]["config"]


def container(buildah, image):
    return run(*buildah, "from", "--pull-never", f"localhost/{image}").strip()


def find_server(ancestor):
    """The /claimlock process among the descendants of a process."""
    rows = [line.split(maxsplit=2) for line in run("ps", "-eo", "pid=,ppid=,args=").splitlines()]
    family = [str(ancestor)]
    for parent in family:
        family += [pid for pid, ppid, *_ in rows if ppid == parent]
    return next((int(pid) for pid, _, *args in rows if pid in family and args == ["/claimlock serve"]), None)


@contextmanager
def serve(buildah, image, *options):
    """Runs the image's default command in a new container, checks its health and yields its endpoint."""
    settings, name = config(buildah, image), container(buildah, image)
    command = settings["Entrypoint"] + settings["Cmd"]
    with daemon(*buildah, "run", *LOOPBACK, *options, name, "--", *command) as server:
        pid = server.wait_for("the server's process", lambda: find_server(server.process.pid))
        try:
            grpc, http = wait_until_ready(server)
            assert re.search(r"^Uid:\s+65532\s", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE)
            assert settings["Labels"]["org.opencontainers.image.revision"] == "abc1234"
            assert 'commit="abc1234"' in run("curl", "--noproxy", "*", f"http://{http}/metrics")
            _, *check = settings["Healthcheck"]["Test"]
            health = [*buildah, "run", f"--env=CLAIMLOCK_HTTP_ADDR={http}", container(buildah, image), "--", *check]
            run(*health)
            yield f"http://{grpc}"
        finally:
            os.kill(pid, signal.SIGTERM)
        assert server.process.wait(60) == 0
    assert attempt(*health).returncode != 0


@pytest.mark.parametrize("image", TARGETS)
def test_the_defaults_require_tls_and_authentication(buildah, image):
    settings = config(buildah, image)
    assert settings["User"] == "65532:65532"
    assert set(settings["ExposedPorts"]) == {"7420/tcp", "7421/tcp"}
    root = Path(run(*buildah, "mount", container(buildah, image)).strip())

    def start(*arguments, **variables):
        # Not `buildah run`, which can lose the output of a command that exits at once.
        env = dict(variable.split("=", 1) for variable in settings["Env"]) | variables
        return attempt("chroot", root, *settings["Entrypoint"], *arguments, env=env, timeout=60)

    for variables in [{}, *({name: "true"} for name in OPT_OUTS)]:
        refused = start(*settings["Cmd"], **variables)
        assert (refused.returncode, "claimlock init" in refused.stderr) == (2, True), refused.stderr
    # A command that opens no port needs no opt-out.
    assert "ledger-url is not set" in start("migrate").stderr
    # PostgreSQL's certificate is verified with these by default.
    assert (root / "etc/ssl/certs/ca-certificates.crt").stat().st_size
    effective = start("config", "--strict", **dict.fromkeys(OPT_OUTS, "true")).stdout
    assert 'grpc-addr = "0.0.0.0:7420"' in effective
    assert 'http-addr = "0.0.0.0:7421"' in effective


def test_slim_serves_from_an_external_redis(buildah):
    with redis() as port, serve(buildah, "slim", f"--env=CLAIMLOCK_REDIS_URL=redis://127.0.0.1:{port}") as endpoint:
        assert [once("job", output, CLAIMLOCK_ENDPOINT=endpoint) for output in ["first", "second"]] == ["first"] * 2


def test_embedded_keeps_its_data_in_the_volume(buildah, tmp_path):
    (path,) = config(buildah, "embedded")["Volumes"]
    assert path == "/var/lib/claimlock"
    # A new volume starts as a copy of the image's directory.
    image = run(*buildah, "mount", container(buildah, "embedded")).strip()
    run("cp", "-a", image + path, tmp_path / "volume")
    for output in ["first", "second"]:
        with serve(buildah, "embedded", f"--volume={tmp_path}/volume:{path}") as endpoint:
            assert once("job", output, CLAIMLOCK_ENDPOINT=endpoint) == "first"


def test_embedded_valkey_is_not_older_than_the_one_that_wrote_existing_volumes(buildah):
    output = run(*buildah, "run", container(buildah, "embedded"), "--", "valkey-server", "--version")
    assert tuple(map(int, re.search(r"v=(\d+)\.(\d+)", output).groups())) >= (8, 1)
