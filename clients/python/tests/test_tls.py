"""TLS and mutual TLS."""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from claimlock import BadSettings, Claimlock, Unavailable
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
    for name, subject in (("server", "IP:127.0.0.1"), ("client", "IP:127.0.0.1"), ("named", "DNS:localhost")):
        signed = ("-CA", str(folder / "ca.pem"), "-CAkey", str(folder / "ca.key"))
        files = ("-keyout", str(folder / f"{name}.key"), "-out", str(folder / f"{name}.pem"))
        names = ("-addext", f"subjectAltName={subject}", "-addext", "basicConstraints=CA:FALSE")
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


def test_call_over_tls(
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


@pytest.mark.parametrize("endpoint", ["server alone"], indirect=True)
def test_untrusted_certificate(certificates: Path, endpoint: tuple[str, bool]) -> None:
    url, _ = endpoint
    for ca in (None, str(certificates / "other.pem")):
        with (
            Claimlock(url, ca_file=ca, call_timeout=1.5) as client,
            pytest.raises(Unavailable, match=r"(?is)(certificate|ssl).*CLAIMLOCK_CA_FILE"),
        ):
            client.claim(pb.ClaimRequest(key="k"))


@pytest.mark.parametrize(
    ("certificate", "valid", "invalid"), [("named", "localhost", "127.0.0.1"), ("server", "127.0.0.1", "localhost")]
)
def test_verifies_hostname_not_address(certificates: Path, certificate, valid, invalid) -> None:
    files = certificates / certificate
    with start_claimlock(flags=["--tls-cert-file", f"{files}.pem", "--tls-key-file", f"{files}.key"]) as service:
        port, ca = service.grpc_addr.rpartition(":")[2], str(certificates / "ca.pem")
        with Claimlock(f"https://{valid}:{port}", ca_file=ca) as client:
            assert client.claim(pb.ClaimRequest(key="k")).HasField("claimed")
        with Claimlock(f"https://{invalid}:{port}", ca_file=ca, call_timeout=1.5) as client, pytest.raises(Unavailable):
            client.claim(pb.ClaimRequest(key="k"))


@pytest.mark.parametrize("endpoint", ["server alone"], indirect=True)
def test_system_ca_variable(certificates: Path, endpoint: tuple[str, bool], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates / "ca.pem"))
    with Claimlock(endpoint[0]) as client:
        assert client.leader("name") is None


@pytest.mark.parametrize("endpoint", ["both"], indirect=True)
@pytest.mark.parametrize(
    ("source", "length", "cause"),
    [("client.key", 0, "empty"), ("client.key", 100, "truncated"), ("named.key", None, "does not match")],
)
def test_partial_key_pair(certificates: Path, endpoint, tmp_path: Path, source, length, cause) -> None:
    """A running client keeps its last valid pair, and a new one fails."""
    key = Path(shutil.copy(certificates / "client.key", tmp_path))
    files = {
        "ca_file": certificates / "ca.pem",
        "client_cert_file": certificates / "client.pem",
        "client_key_file": key,
    }
    with Claimlock(endpoint[0], **files) as client:
        key.write_text((certificates / source).read_text()[:length])
        time.sleep(1.1)  # The files are read again after a second.
        assert client.leader("name") is None
    with pytest.raises(BadSettings, match=cause):
        Claimlock(endpoint[0], **files)
