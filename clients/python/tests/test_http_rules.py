"""The rules of the middleware that need no service."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from claimlock.http import MalformedKey, Problem, Response, parse_key, redirect
from claimlock.http.client_adapter import run
from claimlock.http.fingerprint import MAX_INLINE_BODY, Content, custom_fingerprint, is_json, operation_of
from claimlock.http.response import replayed, stored_headers
from claimlock.http.response_buffer import ResponseBuffer
from claimlock.http.spool import Spool


@pytest.mark.parametrize(
    ("sent", "key"),
    [
        (b"abc", "abc"),
        (b'"abc"', "abc"),
        (b' "abc" ', "abc"),
        (b'"abc";p=1; q="x"', "abc"),
        (b'"a \\"b\\" \\\\ ,;"', 'a "b" \\ ,;'),
        (b"8e03978e-40d5-43dd-bc93-6894a57f9324", "8e03978e-40d5-43dd-bc93-6894a57f9324"),
        (b"-!#$%&'()*+./:<=>?@[]^_`{|}~09AZaz", "-!#$%&'()*+./:<=>?@[]^_`{|}~09AZaz"),
        (b"x" * 255, "x" * 255),
        (b'"' + b'\\"' * 255 + b'"', '"' * 255),
    ],
)
def test_a_key_is_a_string_or_bare(sent: bytes, key: str) -> None:
    assert parse_key([sent]) == key


@pytest.mark.parametrize(
    "sent",
    [
        b"",
        b'""',
        b"a b",
        b"a,b",
        b"a;p=1",
        b'a"b',
        b"a\\b",
        b"a\tb",
        b"\xfc",
        b'"\xfc"',
        b'"abc',
        b'abc"',
        b'"abc" x',
        b'"abc";',
        b'"abc", "def"',
        b'"a\\b"',
        b'"a\tb"',
        b"x" * 256,
        b'"' + b"x" * 256 + b'"',
    ],
)
def test_all_else_is_malformed(sent: bytes) -> None:
    with pytest.raises(MalformedKey):
        parse_key([sent])


def test_a_key_comes_once_or_not_at_all() -> None:
    assert parse_key([]) is None
    with pytest.raises(MalformedKey):
        parse_key([b"a", b"a"])


def test_a_long_operation_is_told_by_its_digest() -> None:
    target = "/orders/" + "x" * 242
    assert operation_of("POST", target) == f"POST {target}"
    assert len(f"POST {target}") == 255
    digest = "4960aeb83cdf6a31d28a63e591953fa795774d1fd2c043981625e6b3bae3bccd"
    assert operation_of("POST", target + "x") == f"POST sha256:{digest}"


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
def test_json_is_told_by_its_content_type(content_type: str, json_like: bool) -> None:
    assert is_json(content_type) is json_like


def test_a_large_content_is_told_by_its_digest() -> None:
    content = Content("application/json")
    content.feed(b"x" * MAX_INLINE_BODY)
    assert content.request() == {"json_body": b"x" * MAX_INLINE_BODY}
    content.feed(b"y")
    whole = Content("text/plain")
    whole.feed(b"x" * MAX_INLINE_BODY + b"y")
    assert content.request() == whole.request()
    assert len(content.request()["fingerprint"]) == 32


def test_chosen_parts_are_json_or_bytes() -> None:
    assert json.loads(custom_fingerprint({"order": 1})["json_body"]) == {"order": 1}
    assert custom_fingerprint(b"raw") == {"body": b"raw"}


def test_what_belongs_to_one_response_or_connection_is_not_stored() -> None:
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


def test_a_replay_has_a_length_only_where_there_is_content() -> None:
    assert ("Content-Length", b"3") in replayed(Response(200, (), b"abc")).headers
    assert [name for name, _ in replayed(Response(204, (), b"")).headers] == ["Idempotency-Replayed"]


def test_a_problem_says_what_it_is() -> None:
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


def test_a_body_is_held_whole_up_to_the_limit_and_its_last_chunk_beyond() -> None:
    out = ResponseBuffer(4)
    assert [out.add(b"ab"), out.add(b""), out.add(b"cd")] == [b"", b"", b""]
    assert (out.whole, out.rest()) == (True, b"abcd")
    assert [out.add(b"e"), out.add(b""), out.add(b"fg")] == [b"abcd", b"", b"e"]
    assert (out.whole, out.rest()) == (False, b"fg")


def test_a_spooled_body_is_read_again() -> None:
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


def test_what_awaits_nothing_is_run_without_a_loop() -> None:
    async def inner() -> int:
        return 7

    async def outer() -> int:
        return await inner() + 1

    assert run(outer()) == 8


def test_the_page_of_problems_has_every_kind_with_its_status() -> None:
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
