"""Middleware rules that need no server."""

import json
import re
from pathlib import Path

import pytest

from claimlock.http import Problem, Response, redirect
from claimlock.http.fingerprint import custom_fingerprint, is_json
from claimlock.http.response import stored_headers
from claimlock.http.response_buffer import ResponseBuffer
from claimlock.http.spool import Spool


@pytest.mark.parametrize(
    ("content_type", "json_like"),
    [
        ("application/json", True),
        ("Application/JSON; charset=utf-8", True),
        ("application/problem+json", True),
        ("application/jsonl", False),
        ("text/json", False),
        ("", False),
    ],
)
def test_json_content_types(content_type: str, json_like: bool) -> None:
    assert is_json(content_type) is json_like


def test_custom_fingerprint_types() -> None:
    assert json.loads(custom_fingerprint({"order": 1})["json_body"]) == {"order": 1}
    assert custom_fingerprint(b"raw") == {"body": b"raw"}


def test_transient_headers_not_stored() -> None:
    headers = [
        ("Content-Type", b"text/plain"),
        ("Content-Length", b"3"),
        ("Set-Cookie", b"a=b"),
        ("date", b"today"),
        ("Connection", b"X-Hop, close"),
        ("X-Hop", b"1"),
        ("Transfer-Encoding", b"chunked"),
        ("Idempotency-Replayed", b"true"),
        ("Link", b"1"),
        ("Link", b"2"),
    ]
    assert stored_headers(headers) == [("Content-Type", b"text/plain"), ("Link", b"1"), ("Link", b"2")]
    kept = stored_headers(headers, lambda name, by_default: True)
    assert {name for name, _ in kept} == {"Content-Type", "Set-Cookie", "date", "Link"}


def test_problem_details() -> None:
    response = Problem.IN_FLIGHT.response("wait", base="https://example.com/", retry_after=0.2)
    body = json.loads(response.body)
    assert body.pop("title")
    assert body == {
        "type": "https://example.com/in-flight",
        "status": 409,
        "detail": "wait",
    }
    assert ("Retry-After", b"1") in response.headers
    assert ("Content-Type", b"application/problem+json") in response.headers


def test_response_buffer_limit() -> None:
    out = ResponseBuffer(4)
    assert [out.add(b"ab"), out.add(b""), out.add(b"cd")] == [b"", b"", b""]
    assert (out.whole, out.rest()) == (True, b"abcd")
    assert [out.add(b"e"), out.add(b""), out.add(b"fg")] == [b"abcd", b"", b"e"]
    assert (out.whole, out.rest()) == (False, b"fg")


def test_spool_is_rereadable() -> None:
    spool = Spool()
    for _ in range(40):
        spool.write(b"x" * 50_000)
    assert spool.on_disk
    spool.rewind()
    assert len(spool.read()) == 64 * 1024
    assert len(spool.whole()) == 2_000_000
    read = 64 * 1024
    while not spool.read_to_its_end:
        read += len(spool.read())
    assert read == 2_000_000
    spool.close()


def test_all_problems_are_documented() -> None:
    page = (Path(__file__).parents[3] / "docs" / "problems.md").read_text()
    rows = {
        kind: int(status) for kind, status in re.findall(r"^\| \[([a-z-]+)\]\(#\1\) \| (\d+) \|", page, re.MULTILINE)
    }
    assert {problem.kind: problem.status for problem in Problem}.items() <= rows.items()


def test_routing_redirects() -> None:
    routing = ["/a/?q", "%61/?q", "https://shop/a?q", "//www.shop/a/?q"]
    for locations in [*routing, "/a?q", "http://SHOP:80/a?q", "/a/", "/a/?q#", "/b?q", "//[", "", "/a/?q /a/?q"]:
        response = Response(307, [("Location", each) for each in locations.encode().split()])
        assert redirect.is_routing("http://shop/a?q", response) == (locations in routing), locations
