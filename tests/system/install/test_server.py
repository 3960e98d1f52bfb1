"""The binary archive, the Debian package and the chart."""

import os
import re
import shutil
from pathlib import Path

from packages import DIST, HERE, LICENSE, VERSION, run

from claimlock.testing import start_claimlock


def assert_runs_once(binary: Path, *flags: str, **environment: str) -> None:
    with start_claimlock(binary, flags=flags, environ=environment) as server:
        job = ["once", "job", "--", "sh", "-c", "printf $OUTPUT"]
        for output in ["first", "second"]:
            assert run(HERE, binary, *job, OUTPUT=output, CLAIMLOCK_ENDPOINT=server.endpoint) == "first"


def test_version_and_commit(prefix: Path) -> None:
    assert VERSION in run(prefix, "bin/claimlock --version")
    with start_claimlock() as server:
        metrics = run(prefix, f"curl --noproxy * http://{server.http_addr}/metrics")
    assert f'commit="{(DIST / "COMMIT").read_text().strip()}"' in metrics


def test_archive(prefix: Path) -> None:
    assert (prefix / "share/doc/claimlock/LICENSE").read_text() == LICENSE
    for pattern in ["man/man1/claimlock-serve.1", "bash*/*/claimlock", "zsh/*/_claimlock", "fish/*/claimlock.fish"]:
        assert "redis" in next(prefix.glob(f"share/{pattern}")).read_text()
    assert_runs_once(prefix / "bin/claimlock")


def test_deb(tmp_path: Path) -> None:
    (package,) = DIST.glob("*.deb")
    run(tmp_path, "mkdir -p etc var/lib/dpkg")
    run(tmp_path, "touch etc/passwd etc/group")
    # Satisfies the dependencies with this machine's packages.
    shutil.copy("/var/lib/dpkg/status", tmp_path / "var/lib/dpkg")
    fakeroot = "fakeroot -i owners -s owners"
    dpkg = f"{fakeroot} dpkg --root={tmp_path} --log=log --force-script-chrootless --no-triggers"
    path = f"{os.environ['PATH']}:/usr/sbin:/sbin"
    run(tmp_path, dpkg, "--install", package, PATH=path)

    config, group = tmp_path / "etc/claimlock.toml", (tmp_path / "etc/group").read_text().split(":")[2]
    assert run(tmp_path, fakeroot, "stat", "--printf=%a %u %g", config) == f"640 0 {group}"
    unit = (tmp_path / "usr/lib/systemd/system/claimlock.service").read_text()
    binary, _, *flags = re.search(r"ExecStart=(.*)", unit)[1].replace(" /", f" {tmp_path}/").split()
    assert_runs_once(tmp_path / binary.lstrip("/"), *flags)
    run(tmp_path, "install -D /dev/null var/lib/claimlock/claims")
    config.write_text("# edited\n")
    for action in [("--install", package), ("--remove", "claimlock"), ("--purge", "claimlock")]:
        assert config.read_text() == "# edited\n"
        run(tmp_path, dpkg, *action, PATH=path)
    assert not config.exists()
    assert (tmp_path / "var/lib/claimlock/claims").exists()


def test_chart(prefix: Path) -> None:
    """`make test-helm` installs the chart's source on a cluster, and the package must render the same manifests."""
    render = "helm template --set image.repository=example,metrics.dashboard.enabled=true,metrics.alerts.enabled=true"
    render += ",insecure=true"
    manifests = run(DIST, render, f"claimlock-{VERSION}.tgz")
    assert manifests == run(HERE, render, "../../../deploy/helm/claimlock")
    assert f'image: "example:{VERSION}"' in manifests
    settings = dict(re.findall(r'name: (CLAIMLOCK_\w+)\n +value: "?([^"\n]*)', manifests))
    for name in ["CONFIG", "DATA_DIR", "GRPC_ADDR", "HTTP_ADDR"]:
        del settings[f"CLAIMLOCK_{name}"]
    assert_runs_once(prefix / "bin/claimlock", **settings)
