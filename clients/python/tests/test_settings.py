"""Connection settings from code and from the environment."""

import math
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from claimlock import AsyncClaimlock, BadSettings, CallFailed, Claimlock, Settings
from claimlock.testing import Proxy

from .test_unusual_servers import CLAIM, recording


def test_arguments_override_env(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "ENDPOINT": "http://one.example:1",
        "TENANT": "acme",
        "CREDENTIAL": "secret",
        "CALL_TIMEOUT": "2.5",
        "CA_FILE": "",
        "INSECURE": "true",
    }.items():
        monkeypatch.setenv(f"CLAIMLOCK_{name}", value)
    settings = Claimlock().settings
    assert (settings.endpoint, settings.tenant, settings.credential) == ("http://one.example:1", "acme", "secret")
    assert (settings.call_timeout, settings.ca_file) == (2.5, None)
    given = AsyncClaimlock("http://two.example:2", call_timeout=timedelta(seconds=3)).settings
    assert (given.endpoint, given.tenant, given.call_timeout) == ("http://two.example:2", "acme", timedelta(seconds=3))
    assert "secret" not in repr(settings)
    assert "secret" not in repr(Claimlock())


def test_credential_file_overrides_env(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("CLAIMLOCK_CREDENTIAL", "of the environment")
    path = tmp_path / "credential"
    path.write_bytes("\ufeffof the file\r\n\r\n".encode())
    with recording() as (endpoint, sent):
        Claimlock(endpoint, credential_file=str(path)).claim(CLAIM)
    assert sent[0]["authorization"] == "Bearer of the file"


@pytest.mark.parametrize("setting", ["credential_file", "ca_file"])
@pytest.mark.parametrize(
    ("saved", "cause"),
    [(b"\n", "empty"), (b"caf\xe9", "not UTF-8"), ("a\n\ufeffb".encode(), "byte order mark")],
)
def test_unusable_file(tmp_path: Path, setting: str, saved: bytes, cause: str) -> None:
    path = tmp_path / "file"
    path.write_bytes(saved)
    files: dict[str, Any] = {setting: str(path)}
    with pytest.raises(BadSettings, match=f"{path}: .*{cause}"):
        Claimlock("https://localhost:1", **files)


@pytest.mark.parametrize(
    ("text", "seconds"), [("10", 10), ("0.5", 0.5), ("500ms", 0.5), ("10s", 10), ("1.5m", 90), ("1h", 3600)]
)
def test_call_timeout_units(text: str, seconds: float) -> None:
    assert Settings.from_env({"CLAIMLOCK_CALL_TIMEOUT": text}).call_timeout == seconds


@pytest.mark.parametrize(
    "settings",
    [
        {"endpoint": "127.0.0.1:7420"},
        {"endpoint": "ftp://host:1"},
        {"endpoint": "http://"},
        {"endpoint": "http://user:secret@host:99999"},
        {"endpoint": "http://[::1"},
        {"endpoint": " , "},
        {"endpoint": "http://one:1,two:2"},
        {"endpoint": "http://one:1,https://two:2"},
        {"endpoint": "http://one http://two"},
        {"credential": "two\nlines"},
        {"credential": "one", "credential_file": "/etc/hostname"},
        {"credential_file": "/no/such/file"},
        {"endpoint": "https://host:1", "ca_file": "/no/such/file"},
        {"endpoint": "https://host:1", "client_cert_file": "/etc/hostname"},
        {"endpoint": "https://host:1", "ca_file": "/dev/null"},
        {"traceparent": "ü"},
        {"call_timeout": 0},
    ],
)
def test_invalid_settings_fail_early(settings: dict[str, Any]) -> None:
    with pytest.raises(BadSettings) as refused:
        Claimlock.from_settings(Settings(**settings))
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("names", ["credential", "credential_file", "ca_file", "client_cert_file client_key_file"])
@pytest.mark.parametrize("cls", [Claimlock, AsyncClaimlock])
def test_plaintext(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cls: Any, names: str) -> None:
    (path := tmp_path / "file").write_text("token")
    given: dict[str, Any] = dict.fromkeys(names.split(), str(path))
    remote = "http://localhost:1,http://claimlock.invalid:1"
    for host in ("LOCALHOST", "127.0.0.2", "0.0.0.0", "[::1]", "[::ffff:127.0.0.1]"):
        cls(f"http://{host}:1", **given)
    cls(remote)
    cls(remote, insecure=True, **given)
    for create in (lambda: cls(remote, **given), lambda: cls.from_settings(Settings(remote, **given))):
        monkeypatch.setenv("CLAIMLOCK_INSECURE", "false")
        with pytest.raises(BadSettings, match=r"(token|TLS file) is set.*claimlock.invalid.*insecure=True"):
            create()
        monkeypatch.setenv("CLAIMLOCK_INSECURE", "1")
        create()


@pytest.mark.parametrize("cls", [Claimlock, AsyncClaimlock])
def test_ignored_tenant(monkeypatch: pytest.MonkeyPatch, cls: Any) -> None:
    monkeypatch.setenv("CLAIMLOCK_TENANT", "acme")
    with pytest.raises(BadSettings, match=r"""tenant="" to keep.*tenant='acme'"""):
        cls.from_settings(Settings())
    assert [cls.from_settings(each).settings.tenant for each in (Settings(tenant=""), Settings.from_env())] == [
        "",
        "acme",
    ]


def test_error_names_ignored_variables(monkeypatch: pytest.MonkeyPatch, claimlock_proxy: Proxy) -> None:
    monkeypatch.setenv("CLAIMLOCK_CREDENTIAL", "secret")
    claimlock_proxy.cut()
    settings = Settings(claimlock_proxy.endpoint, call_timeout=0.2)
    with Claimlock.from_settings(settings) as client, pytest.raises(CallFailed) as failed:
        client.leader("name")
    assert "ignores CLAIMLOCK_CREDENTIAL, which Settings.from_env() reads" in str(failed.value)
    assert "secret" not in str(failed.value)


def test_invalid_call_timeout() -> None:
    with pytest.raises(BadSettings, match="CLAIMLOCK_CALL_TIMEOUT"):
        Settings.from_env({"CLAIMLOCK_CALL_TIMEOUT": "soon"})


def test_duration_types(claimlock_client: Claimlock, name: str) -> None:
    claimlock_client.lock(name, lease=timedelta(seconds=5), wait=math.inf).release()
    with pytest.raises(ValueError, match="timedelta"):
        claimlock_client.lock(name, lease=math.nan)
