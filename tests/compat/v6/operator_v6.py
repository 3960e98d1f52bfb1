"""Uses the commands, settings and output that commit cdc01e61 added. It is never edited.

CLAIMLOCK_CONFIG is an operator's file from that commit's `init`. Its database is also in DATABASE_URL, and has the rows of
fixtures/steps.json.gz.
"""

import json
import os
import shlex
import subprocess
import tempfile
import tomllib
from pathlib import Path


def cli(arguments):
    return subprocess.check_output([os.environ["CLAIMLOCK_BIN"], *shlex.split(arguments)], text=True)


def listed(flags):
    return {entry["key"]: entry for entry in map(json.loads, cli(f"steps ls {flags} --min-age 15m -o json").splitlines())}


calls = listed("--kind call")
functions = listed(f"--kind function --steps-database-url {os.environ['DATABASE_URL']}?schema=public&connection_limit=5")
for language in ("go", "java", "python", "rust", "typescript"):
    senders = [calls[f"{language}-{state}"].get("resendBy") for state in ("later", "first", "bare", "expired", "unkeyed")]
    assert senders == ["resumer", "retry", "retry", None, None], senders
    assert calls[f"{language}-later"]["resendForSeconds"] > 0
    function = functions[f"{language}-later"]
    assert len(bytes.fromhex(function["traceId"])) == 16
    assert function["lastError"]["step"] == "receipt" and function["lastError"]["type"] and function["lastError"]["at"]

deployment = Path(os.environ["CLAIMLOCK_CONFIG"]).parents[1]
(deployment / "prometheus/reload.sh").unlink()
cli(f"update-scripts {deployment}")
assert (deployment / "prometheus/reload.sh").exists() and "127.0.0.1:7420" in (deployment / "install.sh").read_text()

settings = ["refuse-claims-after-possible-data-loss", "trace-identifiers"]
with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
    print(*(f"{name} = true" for name in settings), sep="\n", file=file, flush=True)
    for flags in (f"--config {file.name}", "--config /dev/null --" + " --".join(settings)):
        effective = tomllib.loads(cli(f"config --redis-url redis://127.0.0.1:1 --ledger-url postgres://u@127.0.0.1:1/d {flags}"))
        assert all(effective[name] == "true" for name in settings), effective
