"""Runs the code in the client's README and docs/tasks.md."""

import asyncio
import re
from decimal import Decimal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from celery import Celery

from claimlock import Claimlock, functions
from claimlock.testing import Service

_README = (Path(__file__).parents[1] / "README.md").read_text()
_BLOCKS = {
    section.partition("\n")[0]: "".join(re.findall(r"```python\n(.*?)```", section, re.DOTALL))
    for section in re.split(r"\n###? ", _README)
}


def source(section: str, service: Service, name: str) -> str:
    code = _BLOCKS[section]
    for fixed, own in (
        ("http://127.0.0.1:7420", service.endpoint),
        ("order-1001", f"{name}-1"),
        ("order-1002", f"{name}-2"),
        ("nightly-report", name),
    ):
        code = code.replace(fixed, own)
    return code


def run(section: str, service: Service, name: str, **more: Any) -> dict[str, Any]:
    scope: dict[str, Any] = {"__name__": "readme", **more}
    exec(compile(source(section, service, name), section, "exec"), scope)
    return scope


def test_first_claim(claimlock_service: Service, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    output = []
    for _ in range(2):
        run("A first claim", claimlock_service, name)
        output.append(capsys.readouterr().out)
    assert output[0].startswith("{'paid_with': '")
    assert output[0].endswith("', 'receipt': 1} False\n")
    assert output[1] == output[0].replace("False", "True")


def test_first_lock(claimlock_service: Service, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    run("A first lock", claimlock_service, name)
    assert [line[:14] for line in capsys.readouterr().out.splitlines()] == [
        "writing page 0",
        "writing page 1",
        "writing page 2",
    ]


def test_fixed_leases(claimlock_service: Service, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    run("Fixed leases", claimlock_service, name)
    pages = [f"writing page {page}" for page in range(3)]
    assert [line[:14] for line in capsys.readouterr().out.splitlines()] == pages


def test_asyncio(claimlock_service: Service, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    scope = run("Asyncio", claimlock_service, name)
    asyncio.run(scope["main"]())
    assert capsys.readouterr().out.startswith("{'attempt': 1} ")


def test_tasks_guide(claimlock_client: Claimlock, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(functions, "_default", claimlock_client._core)
    guide = (Path(__file__).parents[1] / "docs" / "tasks.md").read_text()
    provider = Mock(**{"charge.return_value": "receipt"})
    scope: dict[str, Any] = {"__name__": "guide", "app": Celery(set_as_current=False), "provider": provider}
    exec("".join(re.findall(r"```python\n(.*?)```", guide, re.DOTALL)), scope)
    assert scope["refund"](name, 7, Decimal(5)) == scope["refund"](name, order=7, amount=Decimal(5)) == Decimal(5)
    asyncio.run(scope["report"](name))
    assert [scope["charge"].apply((1,), task_id=name).get() for _ in range(2)] == ["receipt"] * 2
    provider.charge.assert_called_once()
    scope["settle"].apply((name,)).get()


def test_testing_helpers(claimlock_service: Service, name: str) -> None:
    run("Testing", claimlock_service, name)


def test_documented_conftest(pytester: pytest.Pytester) -> None:
    pytester.makeconftest(_BLOCKS["Testing"].partition("from claimlock import")[0])
    pytester.makepyfile("import claimlock\ndef test_lock(): claimlock.default_client().lock('a').release()")
    pytester.runpytest_subprocess().assert_outcomes(passed=1)


@pytest.mark.parametrize("section", ["A first claim", "A first lock"])
def test_first_examples_are_short(section: str) -> None:
    assert 5 <= len([line for line in _BLOCKS[section].splitlines() if line]) <= 10
