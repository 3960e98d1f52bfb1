"""Scopes, form fingerprints and replay encodings."""

import gzip
import zlib
from hashlib import sha256
from typing import Any
from uuid import UUID

import pytest

from claimlock import Response
from claimlock.http import encoding
from claimlock.http.form import FormHasher, _warn_if_vulnerable
from claimlock.http.scope import InvalidScope, normalize_scope


class ObjectId:
    def __str__(self) -> str:
        return "507f1f77bcf86cd799439011"


@pytest.mark.parametrize("value", ["ann", " none", 0, -1, 2**70, UUID(int=1), ObjectId(), "Ann <a@example.com>"])
def test_ids_are_scopes(value: object) -> None:
    assert normalize_scope(value) == str(value)


@pytest.mark.parametrize("text", ["jörg", "a\nb", "ü" * 300, "utf8-sha256:00"])
def test_other_text_is_hashed(text: str) -> None:
    assert normalize_scope(text) == f"utf8-sha256:{sha256(text.encode()).hexdigest()}"


@pytest.mark.parametrize(
    "value",
    [None, True, 1.0, b"a", [1], object(), "", " \t", "None", "x" * 256, "u:<a.f.<locals>.User object at 0x7f>"],
)
def test_invalid_scopes(value: object) -> None:
    with pytest.raises(InvalidScope, match="scope returned"):
        normalize_scope(value)


def form(*dispositions: str) -> bytes:
    return (
        "".join(f"--b\r\nContent-Disposition: form-data; {each}\r\n\r\nx\r\n" for each in dispositions).encode()
        + b"--b--\r\n"
    )


def digest(body: bytes, step: int = 1) -> bytes | None:
    hasher = FormHasher('multipart/form-data; boundary="b"')
    for start in range(0, len(body), step):
        hasher.feed(body[start : start + step])
    return hasher.digest()


@pytest.mark.parametrize(
    ("disposition", "parts"),
    [
        ("name=a\r\nContent-Type: text/html", ("a", "", "")),
        ('name="a;\\"b"; filename="ä"', ('a;"b', "ä", "text/plain")),
        ('name=a; filename="C:\\d\\f"\r\nContent-Type: Text/CSV; x=y', ("a", "C:\\d\\f", "text/csv")),
        ("name=a; filename=f; filename*=utf-8''f", ("a", "f", "text/plain")),
    ],
)
def test_form_digest(disposition: str, parts: tuple[str, ...]) -> None:
    hashes = b"".join(sha256(part.encode()).digest() for part in (*parts, "x"))
    assert digest(form(disposition)) == sha256(b"multipart/form-data" + hashes).digest()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("version", "logged"), [("0.0.30", 1), ("0.0.31", 0), ("0.0.100", 0), ("1.0.0", 0), ("", 0)])
def test_a_vulnerable_parser_works_and_is_logged_once(version: str, logged: int, monkeypatch: Any, caplog: Any) -> None:
    monkeypatch.setattr("python_multipart.__version__", version)
    _warn_if_vulnerable.cache_clear()
    assert all(digest(form("name=a")) for _ in range(2))
    assert caplog.text.count(f"python-multipart {version} ") == logged


AMBIGUOUS = {
    "empty": form(),
    "truncated": form("name=a", "name=b")[:-6],
    "unnamed": form("name=a", "filename=f"),
    "two names": form("name=a; name=b"),
    "two headers": form("name=a\r\nContent-Disposition: form-data; name=b"),
    "unquoted space": form("name=a; filename=f g"),
    "empty filename": form('name=a; filename=""'),
    "two filenames": form("name=a; filename=f; filename*=utf-8''g"),
    "base64": form("name=a\r\nContent-Transfer-Encoding: base64"),
    "long header": form("name=" + "a" * 20_000),
    "too many parts": form(*["name=a"] * 10_001),
}


@pytest.mark.parametrize("body", AMBIGUOUS.values(), ids=AMBIGUOUS)
def test_ambiguous_forms_have_no_digest(body: bytes) -> None:
    assert digest(body, 4096) is None


ENCODED = {
    "members": ("gzip", gzip.compress(b"te") + gzip.compress(b"a"), "identity", True),
    "zlib": ("deflate", zlib.compress(b"tea"), "gzip", True),
    "raw deflate": ("deflate", zlib.compress(b"tea")[2:-4], "*;q=0.0", True),
    "stacked": ("deflate, gzip", gzip.compress(zlib.compress(b"tea")), "gzip", True),
    "accepted": ("gzip", gzip.compress(b"tea"), "gzip;q=0.01", False),
    "no Vary": ("gzip", gzip.compress(b"tea"), None, False),
    "truncated gzip": ("gzip", gzip.compress(b"tea")[:-3], "", False),
    "truncated deflate": ("deflate", zlib.compress(b"tea")[:-3], "", False),
    "too large": ("gzip", gzip.compress(b"a" * 101), "", False),
    "unknown": ("compress", b"tea", "", False),
}


@pytest.mark.parametrize(("coding", "body", "accept", "decoded"), ENCODED.values(), ids=ENCODED)
def test_replay_encoding(coding: str, body: bytes, accept: str | None, decoded: bool, monkeypatch: Any) -> None:
    monkeypatch.setattr(encoding, "MAX_DECODED", 100)
    stored = Response(200, [("Content-Encoding", coding.encode()), ("ETag", b'"1"')], body)
    assert encoding.negotiate(stored, accept) == (Response(200, [("ETag", b'W/"1"')], b"tea") if decoded else stored)
