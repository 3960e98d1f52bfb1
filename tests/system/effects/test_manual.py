"""Runs the manual's payment examples, interrupts them just after the payment, and counts their effects."""

import os
import subprocess
import sys
from types import ModuleType
from unittest.mock import Mock

import pytest
from support import code_blocks, daemon, free_port, run, until

from claimlock import Claimlock, InFlight
from claimlock.testing import find_binary

CHECKOUT = "getting-started/exactly-once.md"
ENDPOINT = "getting-started/protect-an-endpoint.md"


@pytest.fixture(autouse=True)
def _environment(shop, key, monkeypatch):
    monkeypatch.setenv("CLAIMLOCK_ENDPOINT", shop.server.endpoint)
    monkeypatch.setenv("CLAIMLOCK_TENANT", key)


def insert_order(db, key):
    return db.execute("INSERT INTO orders (key) VALUES (%s) RETURNING id", [key]).fetchone()[0]


def test_checkout(shop, key, monkeypatch):
    bank = Mock(**{"charge.side_effect": TimeoutError, "find.side_effect": [None, {"id": key, "paid": True}]})
    monkeypatch.setitem(sys.modules, "shop", module := ModuleType("shop"))
    monkeypatch.setenv("DATABASE_URL", shop.database_url)
    names = vars(module)
    names |= {"bank": bank, "insert_order": insert_order}
    definition, request, resume, unit_test = code_blocks(CHECKOUT, "python")
    exec(definition, names)
    with module.pool, module.call_pool:
        # The bank's response is lost, and its search does not show the charge at first.
        with pytest.raises(InFlight):
            exec(request, names)
        for lookups in (1, 2):
            assert "1 unfinished" in shop.cli("steps", "ls", "--steps-database-url", shop.database_url).stderr
            shop.make_due("order-1001")
            exec(resume, names)
            until(lambda: bank.find.call_count, lookups.__eq__)
            assert module.resumer.stop()
        [order] = shop.orders(key)
        exec(request, names)
        assert (shop.orders(key), module.done.value) == ([order], order["order"])
        bank.charge.assert_called_once_with(4200, reference=bank.find.call_args.args[0])
        exec(unit_test + "test_checkout()", {})


@pytest.mark.parametrize("members", [{}, {"paid": None}, {"paid": "false"}])
def test_checkout_checks_the_charge(shop, key, monkeypatch, members):
    monkeypatch.setenv("DATABASE_URL", shop.database_url)
    names = {"bank": Mock(**{"charge.return_value": {"id": key, **members}}), "insert_order": insert_order}
    definition, request, *_ = code_blocks(CHECKOUT, "python")
    exec(definition, names)
    with names["pool"], names["call_pool"], pytest.raises(InFlight):
        exec(request, names)
    assert (shop.orders(key), shop.unfinished("order-1001")) == ([], {"order-1001"})
    # Other tests' resumers share the database.
    shop.db.execute("DELETE FROM claimlock_resumables WHERE step->>'key' = 'order-1001'")


def test_readme(shop, key, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", shop.database_url)
    schema = code_blocks("../README.md", "sh")[-1].splitlines()[-1].replace("claimlock", find_binary())
    subprocess.run(["bash", "-o", "pipefail", "-c", schema], check=True)
    bank = Mock(**{"charge.side_effect": TimeoutError, "find.return_value": {"id": key, "paid": True}})
    names = {"bank": bank, "insert_order": insert_order}
    example = code_blocks("../README.md", "python")[0]
    with pytest.raises(InFlight):
        exec(example, names)
    for _ in range(2):
        names["pool"].close()
        exec(example, names)
    names["pool"].close()
    assert (bank.charge.call_count, shop.orders(key)) == (1, [{"order": names["order"].value}])


def test_fence(shop, key):
    with Claimlock() as client:
        names = {"client": client, "db": shop.db, "write_report": lambda db: insert_order(db, key)}
        exec(code_blocks("reference/steps.md", "python")[-1], names)
    assert len(shop.orders(key)) == 1
    assert shop.column("SELECT resource FROM claimlock_fences WHERE tenant = %s", key) == ["nightly-report"]


def test_verify_endpoint(tmp_path):
    [app], port = code_blocks(ENDPOINT, "python"), str(free_port())
    app = "import time\n" + app.replace('    return {"id"', '    time.sleep(1)\n    return {"id"')
    (tmp_path / "app.py").write_text(app)
    *_, verify = code_blocks(ENDPOINT, "sh")
    verify = verify.replace("8000", port).replace("claimlock verify", f"{os.path.abspath(find_binary())} verify --yes")
    serve = f"exec {sys.executable} -m uvicorn app:app --port {port} > app.log"
    with daemon("sh", "-c", serve, cwd=tmp_path) as server:
        server.wait_for_log("Uvicorn running")
        assert "Result: pass" in run("sh", "-ec", verify, cwd=tmp_path, timeout=120)
