"""Runs the code in docs/web.md. The Django section runs in test_django_auth.py."""

import itertools
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
from starlette.testclient import TestClient

from claimlock import Claimlock, functions


def documented(section: str, policy: str = "mark_uncertain") -> dict[str, Any]:
    """Executes a section's Python blocks and returns their globals."""
    page = (Path(__file__).parents[1] / "docs" / "web.md").read_text()
    text = page.split(f"\n## {section}\n")[1].split("\n## ")[0]
    orders = itertools.count(1)
    namespace = {
        "__name__": __name__,
        "find_user": {"ann": SimpleNamespace(id=1), "bob": SimpleNamespace(id=2)}.get,
        "place_order": lambda user, payment_key: {"order": next(orders), "user": user},
    }
    code = "".join(re.findall(r"```python\n(.*?)```", text, re.DOTALL)).replace("mark_uncertain", policy)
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


frameworks = pytest.mark.parametrize(
    ("section", "connect"),
    [
        ("FastAPI", TestClient),
        ("Starlette and other ASGI applications", TestClient),
        ("Flask", wsgi_client),
        ("Other WSGI applications", wsgi_client),
    ],
)


@frameworks
def test_users_are_isolated(
    section: str, connect: Any, claimlock_client: Claimlock, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(functions, "_default", claimlock_client._core)
    client = connect(documented(section)["app"])

    def post(user: str | None) -> Any:
        credentials = {"Authorization": f"Bearer {user}"} if user else {}
        return client.post("/orders", json={}, headers={"Idempotency-Key": name, **credentials})

    assert_users_are_isolated(post)
    assert post("unknown").status_code == 401


@frameworks
@pytest.mark.parametrize(("policy", "status", "calls"), [("mark_uncertain", 409, 1), ("take_over", 201, 2)])
def test_retry_after_charge(section, connect, policy, status, calls, claimlock_client, name, monkeypatch):
    monkeypatch.setattr(functions, "_default", claimlock_client._core)
    code = documented(section, policy)
    code["place_order"] = place_order = Mock(side_effect=[RuntimeError("failed after charging"), {"order": 1}])
    client, headers = connect(code["app"]), {"Idempotency-Key": name, "Authorization": "Bearer ann"}
    with suppress(RuntimeError):
        client.post("/orders", json={}, headers=headers)
    assert client.post("/orders", json={}, headers=headers).status_code == status
    keys = [call.kwargs["payment_key"] for call in place_order.call_args_list]
    assert re.fullmatch("[0-9a-f]{32}", keys[0])
    assert keys == [keys[0]] * calls
