"""Finished work whose result cannot be stored."""

from dataclasses import replace

import pytest

from claimlock import Claimlock, OnLeaseOver, Request, Response, ResponseGone, outcome
from claimlock.http.client_adapter import complete_later


def _request(name: str) -> Request:
    return Request(name, operation="charge", json_body=b"{}", on_lease_over=OnLeaseOver.TAKE_OVER)


def test_non_json_result_runs_once(claimlock_client: Claimlock, name: str) -> None:
    charged: list[int] = []

    def charge(_: object) -> object:
        charged.append(1)
        return object()

    with pytest.raises(TypeError):
        claimlock_client.idempotent(_request(name), charge)
    with pytest.raises(ResponseGone):
        claimlock_client.idempotent(_request(name), charge)
    assert len(charged) == 1


def test_oversized_deferred_result(claimlock_client: Claimlock, name: str) -> None:
    attempt = claimlock_client.begin(_request(name))
    assert isinstance(attempt, outcome.Claimed)
    complete_later(attempt.claim, Response(200, (), b"x" * (2 * 1024 * 1024)), None)
    waiting = replace(_request(name), wait=20.0)
    assert isinstance(claimlock_client.begin(waiting), outcome.Replay)
