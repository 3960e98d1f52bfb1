"""Uses the commands and flags that commit 7cf57a88 added. It is never edited.

CLAIMLOCK_CONFIG is an operator's file from that commit's `init`, whose database has the rows of fixtures/steps.json.gz.
"""

import json
import os
import shlex
import subprocess


def cli(arguments, stdin=""):
    return subprocess.check_output([os.environ["CLAIMLOCK_BIN"], *shlex.split(arguments)], input=stdin, text=True)


def listed(flags):
    return {entry["key"]: entry for entry in map(json.loads, cli(f"steps ls {flags} --user anna -o json").splitlines())}


calls, functions = listed("--kind call --name charge --min-age 15m"), listed("--kind function")
paid, unsent, refunded = calls["go-charged-resumed"], calls["go-sending"], functions["go-recorded-resumed"]
cli(f"steps record {paid['reference']} --result 7 --etag {paid['etag']} --reason r")
cli(f"steps record {paid['reference']} --result 8 --overwrite --yes --reason r")
cli(f"steps resume {paid['reference']} --yes --reason r")
cli("steps allow-retry --from - --force --yes --reason r", json.dumps(unsent))
cli(f"steps end {refunded['reference']} --result 0 --yes --reason r")
assert calls.keys() - listed("--kind call").keys() == {paid["key"], unsent["key"]}
assert refunded["key"] not in listed("--kind function")
[change] = json.loads(cli("steps get --key go-allowed-resumed --scope anna -o json"))["audit"]
assert (change["action"], change["reason"]) == ("allow-retry", "not sent")

# These only have to parse.
cli("serve --ledger-standbys synchronous --steps-database-url-file f --help")
cli("claims match - --reversed Status=refunded --steps-plan f --result 7 --help")
cli("steps record --from f --only f --dry-run --help")
cli("init d --host a --port 1 --http-port 2 --redis-url-file f --ledger-url-file f --tls-cert-file f --tls-key-file f --ca-file f --help")
cli("init d --kubernetes shop --steps-database-url-file f --help")
