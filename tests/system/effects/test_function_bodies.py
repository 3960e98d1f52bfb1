"""Checks the PL/pgSQL of the application schema with plpgsql_check, which plans every statement against the tables."""

import re

import pytest
from database import ROOT, SCHEMA

FINDINGS = """
SELECT concat(proname, ', line ', lineno, ': ', message)
FROM pg_proc LEFT JOIN pg_trigger ON tgfoid = pg_proc.oid,
  plpgsql_check_function_tb(pg_proc.oid, coalesce(tgrelid, 0), fatal_errors => false, extra_warnings => false)
WHERE starts_with(proname, 'claimlock_') AND prolang = (SELECT oid FROM pg_language WHERE lanname = 'plpgsql')
"""


def findings(create, schema):
    # The checker cannot infer the type of a record.
    db = create("CREATE EXTENSION plpgsql_check", re.sub(r"\b(e|RETURNS) record\b", r"\1 claimlock_effects", schema))
    # It reads only functions, so each DO block becomes one.
    for number, path in enumerate((ROOT / "src/application/schema").glob("*.sql")):
        header = f"CREATE FUNCTION claimlock_block_{number}() RETURNS void LANGUAGE plpgsql AS "
        text, blocks = re.subn(r"^DO ", header, path.read_text(), flags=re.MULTILINE)
        if blocks:
            db.execute(text)
    return [finding for (finding,) in db.execute(FINDINGS)]


def test_no_findings(create):
    found = findings(create, SCHEMA)
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("right", "wrong", "finding"),
    [
        ("SET unsent = true, at", "SET unset = true, at", 'column "unset"'),
        ("ANY (e.withdrawn)", "ANY (e.withdraw)", 'no field "withdraw"'),
        ("PERFORM claimlock_reach(s)", "PERFORM claimlock_reach(s, 1)", "does not exist"),
    ],
)
def test_control(create, right, wrong, finding):
    assert finding in str(findings(create, SCHEMA.replace(right, wrong)))
