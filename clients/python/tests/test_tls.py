"""TLS and mutual TLS."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf import duration_pb2

from claimlock import Claimlock, Settings, Unavailable
from claimlock._core.transport.tls import TlsFiles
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
        # Use a separate connection, as with many waiters.
        monkeypatch.setattr(client._core.connection().transport.primary, "capacity", 0)
        waiting = pb.ClaimRequest(key=name, wait=duration_pb2.Duration(nanos=1_000_000))
        assert client.claim(waiting).HasField("in_flight")
        assert len(client._core.connection().transport._channels) == 2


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


def test_partial_key_pair_is_ignored(certificates: Path, tmp_path: Path) -> None:
    cert, key = (Path(shutil.copy(certificates / name, tmp_path)) for name in ("client.pem", "client.key"))
    files = TlsFiles(Settings(client_cert_file=str(cert), client_key_file=str(key)))
    new_cert, new_key = ((certificates / name).read_text() for name in ("named.pem", "named.key"))
    for path, text in ((cert, ""), (cert, new_cert[:100]), (cert, new_cert), (key, None), (key, new_key[:100])):
        path.unlink() if text is None else path.write_text(text)
        files.reload()
        assert files.generation == 0
    key.write_text(new_key)
    files.reload()
    assert files.generation == 1


@pytest.mark.parametrize("endpoint", ["both"], indirect=True)
@pytest.mark.parametrize("length", [0, 100])
def test_recovers_from_partial_key(certificates: Path, endpoint, tmp_path: Path, length) -> None:
    key, complete = tmp_path / "client.key", (certificates / "client.key").read_text()
    key.write_text(complete[:length])
    files = {"ca_file": str(certificates / "ca.pem"), "client_cert_file": str(certificates / "client.pem")}
    with Claimlock(endpoint[0], client_key_file=str(key), **files) as client:
        with pytest.raises(Unavailable):
            client.claim(pb.ClaimRequest(key="k"), timeout=1.5)
        key.write_text(complete)
        assert client.claim(pb.ClaimRequest(key="k")).HasField("claimed")
