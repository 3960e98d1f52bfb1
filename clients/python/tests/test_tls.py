"""TLS with the service, also with certificates of clients."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf import duration_pb2

from claimlock import Claimlock, Unavailable
from claimlock.testing import start_claimlock
from claimlock.v1 import coordination_pb2 as pb


def openssl(*words: str) -> None:
    subprocess.run(["openssl", *words], check=True, capture_output=True, timeout=60)


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if shutil.which("openssl") is None:
        if os.environ.get("CI"):
            pytest.fail("there is no openssl to make certificates with")
        pytest.skip("there is no openssl to make certificates with")
    folder = tmp_path_factory.mktemp("certificates")
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2")
    for ca in ("ca", "other"):
        files = ("-keyout", str(folder / f"{ca}.key"), "-out", str(folder / f"{ca}.pem"))
        openssl("req", "-x509", *key, "-subj", f"/CN={ca}", *files)
    for name in ("server", "client"):
        signed = ("-CA", str(folder / "ca.pem"), "-CAkey", str(folder / "ca.key"))
        files = ("-keyout", str(folder / f"{name}.key"), "-out", str(folder / f"{name}.pem"))
        names = ("-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE")
        openssl("req", "-x509", *key, *signed, "-subj", f"/CN={name}", *names, *files)
    return folder


@pytest.fixture(params=["server alone", "both"])
def endpoint(certificates: Path, request: pytest.FixtureRequest) -> Iterator[tuple[str, bool]]:
    is_mutual = request.param == "both"
    flags = ["--tls-cert-file", str(certificates / "server.pem"), "--tls-key-file", str(certificates / "server.key")]
    if is_mutual:
        flags += ["--tls-client-ca-file", str(certificates / "ca.pem")]
    with start_claimlock(flags=flags) as service:
        yield f"https://{service.grpc_addr}", is_mutual


def test_a_service_is_asked_over_tls(
    certificates: Path, endpoint: tuple[str, bool], monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    url, is_mutual = endpoint
    monkeypatch.setenv("CLAIMLOCK_CA_FILE", str(certificates / "ca.pem"))
    if is_mutual:
        with Claimlock(url, call_timeout=1.5) as client, pytest.raises(Unavailable):
            client.claim(pb.ClaimRequest(key=name))
        monkeypatch.setenv("CLAIMLOCK_CLIENT_CERT_FILE", str(certificates / "client.pem"))
        monkeypatch.setenv("CLAIMLOCK_CLIENT_KEY_FILE", str(certificates / "client.key"))
    with Claimlock(url) as client:
        assert client.claim(pb.ClaimRequest(key=name)).HasField("claimed")
        # Over a connection of its own, as where many wait.
        monkeypatch.setattr(client._core.connection().transport._primary, "capacity", 0)
        waiting = pb.ClaimRequest(key=name, wait=duration_pb2.Duration(nanos=1_000_000))
        assert client.claim(waiting).HasField("in_flight")
        assert len(client._core.connection().transport._channels) == 2


@pytest.mark.parametrize("endpoint", ["server alone"], indirect=True)
def test_a_service_that_nobody_vouches_for_is_told_so(certificates: Path, endpoint: tuple[str, bool]) -> None:
    url, _ = endpoint
    for ca in (None, str(certificates / "other.pem")):
        with (
            Claimlock(url, ca_file=ca, call_timeout=1.5) as client,
            pytest.raises(Unavailable, match=r"(?is)(certificate|ssl).*CLAIMLOCK_CA_FILE"),
        ):
            client.claim(pb.ClaimRequest(key="k"))
