"""Runs the code in docs/web.md. The Django section runs in test_django_auth.py."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from starlette.testclient import TestClient

from claimlock import Claimlock, functions


def documented(section: str) -> dict[str, Any]:
    """Executes a section's Python blocks and returns their globals."""
    page = (Path(__file__).parents[1] / "docs" / "web.md").read_text()
    text = page.split(f"\n## {section}\n")[1].split("\n## ")[0]
    orders = itertools.count(1)
    namespace = {
        "__name__": __name__,
        "find_user": {"ann": SimpleNamespace(id=1), "bob": SimpleNamespace(id=2)}.get,
        "place_order": lambda user, **_: {"order": next(orders), "user": user},
    }
    code = "".join(re.findall(r"```python\n(.*?)```", text, re.DOTALL))
    exec(compile(code, section, "exec", dont_inherit=True), namespace)
    return namespace


def assert_users_are_isolated(post: Callable[[str | None], Any], refusal: int = 401) -> None:
    """``post`` sends the same key and body as the given user."""
    responses = [post(user) for user in (None, "ann", "bob", None, "ann", "bob")]
    assert [response.status_code for response in responses] == [refusal, 201, 201] * 2
    assert ["Idempotency-Replayed" in response.headers for response in responses] == [False] * 4 + [True] * 2
    assert [responses[i].json() for i in (1, 2, 4, 5)] == [{"order": 1, "user": 1}, {"order": 2, "user": 2}] * 2


def wsgi_client(app: Any) -> httpx.Client:
    return httpx.Client(transport=httpx.WSGITransport(app), base_url="http://localhost")


@pytest.mark.parametrize(
    ("section", "connect"),
    [
        ("FastAPI", TestClient),
        ("Starlette and other ASGI applications", TestClient),
        ("Flask", wsgi_client),
        ("Other WSGI applications", wsgi_client),
    ],
)
def test_documented_setup_isolates_users(
    section: str, connect: Any, claimlock_client: Claimlock, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(functions, "_default", claimlock_client._core)
    client = connect(documented(section)["app"])

    def post(user: str | None) -> Any:
        credentials = {"Authorization": f"Bearer {user}"} if user else {}
        return client.post("/orders", json={}, headers={"Idempotency-Key": name, **credentials})

    assert_users_are_isolated(post)
    assert post("unknown").status_code == 401
