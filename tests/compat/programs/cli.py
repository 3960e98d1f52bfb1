"""Lists and changes the rows that the released clients stored; see ../run.sh.

CLAIMLOCK_CONFIG is an operator's file from that release's `init`, and names the database.
"""

import json
import os
import shlex
import subprocess
import sys
from typing import Any


def cli(arguments: str, stdin: str = "") -> str:
    return subprocess.check_output([os.environ["CLAIMLOCK_BIN"], *shlex.split(arguments)], input=stdin, text=True)


def listed(flags: str) -> dict[str, Any]:
    lines = cli(f"steps ls {flags} --user anna -o json").splitlines()
    return {entry["key"]: entry for entry in map(json.loads, lines)}


def functions() -> None:
    calls, unfinished = listed("--kind call --name charge --min-age 15m"), listed("--kind function")
    paid, unsent, refunded = calls["go-charged-resumed"], calls["go-sending"], unfinished["go-recorded-resumed"]
    cli(f"steps record {paid['reference']} --result 7 --etag {paid['etag']} --reason r")
    cli(f"steps record {paid['reference']} --result 8 --overwrite --yes --reason r")
    cli(f"steps resume {paid['reference']} --yes --reason r")
    cli("steps allow-retry --from - --force --yes --reason r", json.dumps(unsent))
    cli(f"steps end {refunded['reference']} --result 0 --yes --reason r")
    assert calls.keys() - listed("--kind call").keys() == {paid["key"], unsent["key"]}
    assert refunded["key"] not in listed("--kind function")
    [change] = json.loads(cli("steps get --key go-allowed-resumed --scope anna -o json"))["audit"]
    assert (change["action"], change["reason"]) == ("allow-retry", "not sent")


def resends() -> None:
    calls, unfinished = listed("--kind call --min-age 15m"), listed("--kind function --min-age 15m")
    for language in ("go", "java", "python", "rust", "typescript"):
        states = ("later", "first", "bare", "expired", "unkeyed")
        senders = [calls[f"{language}-{state}"].get("resendBy") for state in states]
        assert senders == ["resumer", "retry", "retry", None, None], senders
        assert calls[f"{language}-later"]["resendForSeconds"] > 0
        function = unfinished[f"{language}-later"]
        assert len(bytes.fromhex(function["traceId"])) == 16
        assert function["lastError"]["step"] == "receipt"
        assert function["lastError"]["type"]
        assert function["lastError"]["at"]


{"functions": functions, "resends": resends}[sys.argv[1]]()
