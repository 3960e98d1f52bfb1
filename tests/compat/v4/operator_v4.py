"""Uses the JSON fields, commands and flags that commit 01565665 added. It is never edited."""

import json
import os
import shlex
import subprocess
import uuid
from http.client import HTTPConnection

from claimlock.testing import start_claimlock


def call(method, service="Coordination", **request):
    connection = HTTPConnection(server.endpoint.removeprefix("http://"))
    headers = {"Content-Type": "application/json", "Connect-Protocol-Version": "1", "Connect-Timeout-Ms": "60000"}
    connection.request("POST", f"/claimlock.v1.{service}Service/{method}", json.dumps(request), headers)
    return json.load(connection.getresponse())


def cli(arguments, stdin=""):
    command = [os.environ["CLAIMLOCK_BIN"], *shlex.split(arguments)]
    return subprocess.check_output(command, input=stdin, text=True, env=os.environ | {"CLAIMLOCK_ENDPOINT": server.endpoint})


with start_claimlock(flags=["--record-data-loss", "restore-1", "--refuse-claims-after-data-loss"]) as server:
    assert call("Claim", key="refused")["code"] == "resource_exhausted"
    [loss] = call("ListDataLosses", "DataLoss")["losses"]
    assert json.loads(cli("data-loss ls -o json"))["id"] == loss["id"]
    cli(f"data-loss acknowledge {loss['id']} --reason r")

    grant = {"key": "k", "scope": "ann", "claimToken": uuid.uuid4().hex}
    request = {"operation": "POST /orders/7/pay", "onLeaseOver": "LEASE_OVER_POLICY_MARK_UNCERTAIN"}
    assert call("Claim", **grant, **request, bodyJson={"a": 1})["claimed"].keys() >= {"identity", "requestDigest"}
    assert "renewed" in call("RenewClaim", **grant, checkpointText="charged")
    assert "abandoned" in call("Abandon", **grant, effect="ABANDON_EFFECT_UNKNOWN")
    reference = json.loads(cli("claims ls --key k --user ann --route /orders/{id}/pay --call charge -o json"))["reference"]
    plan = json.loads(cli("claims match - --call charge --column ID --paid Status=ok --scan", f"ID,Status\n{reference},ok\n"))
    plan["response"] = {"status": 201, "headers": [{"name": "link", "valueText": "/"}], "bodyText": "{}"}
    cli("claims resolve --from - --complete --yes --reason r", json.dumps(plan))
    replay = call("Claim", key="k", scope="ann", **request, jsonBodyText='{"a": 1}')["replay"]
    assert replay["response"] == {"status": 201, "headers": [{"name": "link", "value": "Lw=="}], "body": "e30="}

    assert "CREATE TABLE" in cli("schema")
    # These only have to parse.
    cli("serve --no-ledger-cache --redis-assume-noeviction --exit-on-stdin-close --help")
    cli("verify --strict --key-header Key --count-command true --count-settle 1s --help")
