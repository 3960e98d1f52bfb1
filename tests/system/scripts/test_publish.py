"""Runs publish.sh in a scratch repository, on a PATH where every program that could reach a registry is a stub."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "scripts/publish.sh"
UTILITIES = ["awk", "bash", "cat", "dirname", "git", "grep", "gzip", "jq", "mktemp", "rm", "sha256sum", "tar"]
STUBS = ["cargo", "curl", "docker", "gh", "gpg", "helm", "make", "npm", "sleep", "twine"]
REQUIRED = ["GH_TOKEN", "GITHUB_ACTOR", "MAVEN_CENTRAL_TOKEN", "MAVEN_GPG_KEY"]
OIDC = ["ACTIONS_ID_TOKEN_REQUEST_URL", "ACTIONS_ID_TOKEN_REQUEST_TOKEN"]
TOKENS = {"NPM_TOKEN": "stored", "PYPI_TOKEN": "stored", "CARGO_REGISTRY_TOKEN": "stored"}

RELEASE = """
mkdir -p dist claimlock claimlock-client-1.2.3 io/claimlock/core/1.2.3 clients/{rust,go/gin} package
touch clients/rust/README.md io/claimlock/core/1.2.3/core.{jar,pom} clients/go/{.,gin}/go.mod
echo absolute >claimlock-client-1.2.3/README.md
tar -czf dist/claimlock-client-1.2.3.crate claimlock-client-1.2.3
echo '  repository: ghcr.io/o/n' >claimlock/values.yaml
tar -czf dist/claimlock-1.2.3.tgz claimlock
echo '{"cpu": ["x64"]}' >package/package.json
tar -czf dist/claimlock-server-1.2.3.tgz package
touch dist/claimlock{,_server}-1.2.3-py3.whl
bin/python3 -m zipfile --create dist/claimlock-1.2.3-maven.zip io
(cd dist; echo abc >COMMIT; sha256sum * >SHA256SUMS)
git init; git add .; git -c user.name=test -c user.email=test@example.com commit -m release; git tag v1.2.3
"""
# A call that matches the pattern in WHEN runs THEN. The others respond as for a version that can be published.
STUB = """#!/usr/bin/env bash
call="${0##*/} $*"
echo "$call" >>~/calls
state() { echo '{"deploymentState": "'$1'"}'; }
pypi_has() { echo '{"urls": [{"digests": {"sha256": "'$1'"}}]}' >$GNUPGHOME/found; echo 200; }
case $call in
*${WHEN:-no call}*) eval "$THEN" ;;
*audience=*) echo '{"value": "jwt"}' ;;
*/oidc/* | */trusted_publishing/*) echo '{"token": "exchanged"}' ;;
curl*/1.2.3*/1.2.3*http_code*) echo 404 ;;
*http_code*) echo 200 ;;
*/upload?publishingType=USER_MANAGED*) echo id; state VALIDATING >~/state; state VALIDATED >~/next ;;
*/deployment/id*POST*) state PUBLISHING >~/state; state ${RESULT:-PUBLISHED} >~/next ;;
*/status?id=id*) cat ~/state; cat ~/next >~/state ;;
*'imagetools inspect'* | 'helm show'* | 'gh release view'*) exit 1 ;;
'npm publish --userconfig'*) cat $3 ;;
'cargo publish --manifest-path'*) echo cargo=$CARGO_REGISTRY_TOKEN $(cat ${3%/*}/clients/rust/README.md) ;;
'twine upload'*) echo twine=$TWINE_PASSWORD ;;
esac
"""
UPLOADS = {
    "npm": "npm publish (?!--dry-run).*/claimlock-client-1.2.3.tgz",
    "npm_server": "npm publish (?!--dry-run).*/claimlock-server-1.2.3.tgz",
    "crates": "cargo publish (?!--dry-run)",
    "pypi": "twine upload(?=.*/claimlock-1.2.3-py3.whl)(?=.*/claimlock_server-1.2.3-py3.whl)",
    "images": "docker push",
    "chart": "helm push",
    "maven": "deployment/id --request POST",
    "go": "git/refs -f",
    "github": "gh release create",
}


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("checkout")
    (programs := root / "bin").mkdir()
    shutil.copy(SCRIPT, programs)
    (programs / "python3").symlink_to(Path(sys.executable).resolve())
    for name in UTILITIES:
        (programs / name).symlink_to(shutil.which(name) or pytest.fail(f"{name} is not installed"))
    for name in STUBS:
        (programs / name).write_text(STUB)
        (programs / name).chmod(0o755)
    subprocess.run(["bash", "-ec", RELEASE], cwd=root, env={"PATH": os.environ["PATH"]}, check=True)
    return root


class Publication:
    def __init__(self, checkout: Path, home: Path, changes: dict[str, str]) -> None:
        env = dict.fromkeys(REQUIRED + OIDC, "set") | {"PATH": f"{checkout}/bin", "HOME": str(home)} | changes
        command = [SCRIPT.name, "1.2.3", "abc", "ghcr.io/o/n", *changes.get("PARTS", "").split()]
        (home / "calls").touch()
        self.result = subprocess.run(command, env=env, input="", capture_output=True, text=True, timeout=120)
        self.calls = (home / "calls").read_text()
        self.uploaded = [part for part, call in UPLOADS.items() if re.search(call, self.calls)]


def when(call: str, then: str = "exit 1") -> dict[str, str]:
    return {"WHEN": call, "THEN": then}


@pytest.mark.parametrize(
    ("changes", "token"),
    [
        ({}, "exchanged"),
        (TOKENS | dict.fromkeys(OIDC, "") | when("crates/claimlock", "echo 404"), "stored"),
        (when("pypi.org/pypi", "pypi_has $(sha256sum dist/COMMIT)"), "exchanged"),
    ],
    ids=["trusted publishing", "tokens and new crates", "interrupted upload to PyPI"],
)
def test_publishes_every_part(checkout: Path, tmp_path: Path, changes: dict[str, str], token: str) -> None:
    run = Publication(checkout, tmp_path, changes)
    assert (run.result.returncode, run.result.stderr, run.uploaded) == (0, "", list(UPLOADS))
    assert f"_authToken={token}\ncargo={token} absolute\ntwine={token}\n" in run.result.stdout
    assert token not in run.calls
    assert "DELETE" not in run.calls
    assert ":1.2.3-slim ghcr.io/o/n:1.2.3-abc-slim-amd64 ghcr.io/o/n:1.2.3-abc-slim-arm64" in run.calls


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        *[({name: ""}, name) for name in REQUIRED],
        (dict.fromkeys(OIDC, ""), "NPM_TOKEN"),
        ({"GITHUB_REF_NAME": "main"}, "main"),
        ({"PARTS": "npm gems"}, "gems"),
        (when("audience=pypi"), "pypi"),
        (when("token/exchange"), "npm"),
        (when("exchange/package/@claimlock%2fclient"), "@claimlock/client"),
        (when("exchange/package/claimlock-server"), "claimlock-server"),
        (when("trusted_publishing"), "crates"),
        (when("mint-token", "echo {}"), "pypi"),
        (TOKENS | when("npm whoami"), "npm"),
        (TOKENS | when("v1/me", "echo authentication failed"), "CARGO_REGISTRY_TOKEN"),
        (when("crates/claimlock", "echo 404"), "CARGO_REGISTRY_TOKEN"),
        (when("npmjs.org/@", "echo 200"), "npm"),
        (when("npmjs.org/@", "echo 503"), "503"),
        (when("npmjs.org/claimlock-server", "echo 200"), "claimlock-server"),
        (when("pypi/claimlock-server", "pypi_has other"), "claimlock-server"),
        (when("simple/claimlock-server", "echo 404"), "PYPI_TOKEN"),
        (when("crates/claimlock-client/", "echo 200"), "crates"),
        (when("pypi.org/pypi", "pypi_has other"), "pypi"),
        (when("imagetools inspect", "true"), "images"),
        (when("helm show", "true"), "chart"),
        (when("matching-refs", "echo refs/tags/clients/go/gin/v1.2.3"), "for go"),
        (when("release view", "true"), "github"),
        (when("npm*--dry-run"), "npm"),
        (when("cargo*--dry-run"), "crates"),
        (when("twine check"), "pypi"),
        (when("docker login"), "images"),
        (when("claimlock-arm64"), "images"),
        (when("keyserver", "echo 404"), "--send-keys"),
        (when("publisher/upload"), "maven"),
        (when("publisher/status", "state FAILED"), "FAILED"),
        (when("publisher/status"), "not VALIDATED"),
    ],
)
def test_a_failed_check_publishes_nothing(checkout: Path, tmp_path: Path, changes: dict[str, str], error: str) -> None:
    run = Publication(checkout, tmp_path, changes)
    assert (run.result.returncode, run.uploaded) == (1, [])
    assert error in run.result.stderr


def test_a_server_for_another_architecture_is_not_published(checkout: Path, tmp_path: Path) -> None:
    other = shutil.copytree(
        checkout, tmp_path / "checkout", symlinks=True, ignore=shutil.ignore_patterns(".git", "dist")
    )
    subprocess.run(
        ["bash", "-ec", RELEASE.replace("x64", "arm64")], cwd=other, env={"PATH": os.environ["PATH"]}, check=True
    )
    run = Publication(other, tmp_path, {})
    assert (run.result.returncode, run.uploaded) == (1, [])
    assert "amd64" in run.result.stderr


@pytest.mark.parametrize(
    ("changes", "attempted", "remaining"),
    [(when("helm push"), ["chart"], "chart maven go"), ({"RESULT": "FAILED"}, ["chart", "maven"], "maven go")],
)
def test_a_failed_upload_names_the_remaining_parts(
    checkout: Path, tmp_path: Path, changes: dict[str, str], attempted: list[str], remaining: str
) -> None:
    run = Publication(checkout, tmp_path, changes | {"PARTS": "chart maven go"})
    assert (run.result.returncode, run.uploaded) == (1, attempted)
    assert f'PARTS="{remaining}"' in run.result.stderr
    assert ("deployment/id --request DELETE" in run.calls) == ("maven" not in attempted)
