"""JSON over HTTP/1.1 behind each proxy."""

import json
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from servers import PROXIES, start_proxy, start_replica
from support import free_port, redis


@pytest.mark.parametrize("name", PROXIES)
def test_json_calls_pass_and_web_pages_do_not(name: str, tmp_path: Path) -> None:
    http1 = f"127.0.0.1:{free_port()}"
    with (
        redis() as redis_port,
        start_replica(redis_port) as first,
        start_replica(redis_port) as second,
        start_proxy(name, [first, second], tmp_path, http1) as address,
        closing(HTTPConnection(http1 if name == "nginx" else address, timeout=30)) as connection,
    ):
        token, body = {"claimToken": "token-of-the-test"}, "A" * 1_300_000
        for method, fields, headers, status, text in [
            ("Claim", token, {}, 200, "claimed"),
            ("Complete", token | {"response": {"body": body}}, {}, 200, "completed"),
            ("Claim", {}, {}, 200, body),
            ("Claim", {"onLeaseOvr": 2}, {}, 400, "onLeaseOvr"),
            ("Claim", {}, {"origin": "null"}, 403, "ORIGIN_FORBIDDEN"),
            ("Claim", {}, {"origin": "null", "content-type": "application/grpc"}, 403, "ORIGIN_FORBIDDEN"),
        ]:
            path, request = f"/claimlock.v1.CoordinationService/{method}", json.dumps({"key": "k"} | fields)
            connection.request("POST", path, request, {"content-type": "application/json"} | headers)
            response = connection.getresponse()
            assert response.status == status
            assert text in response.read().decode()
