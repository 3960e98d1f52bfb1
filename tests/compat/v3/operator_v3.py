"""Uses the HTTP API and the commands that commit fe242b28 added. It is never edited."""

import json
import os
import shlex
import subprocess
import uuid
from http.client import HTTPConnection


def call(method, service="Coordination", status=200, **request):
    connection = HTTPConnection(os.environ["CLAIMLOCK_ENDPOINT"].removeprefix("http://"))
    headers = {"Content-Type": "application/json", "Connect-Protocol-Version": "1", "Connect-Timeout-Ms": "60000"}
    connection.request("POST", f"/claimlock.v1.{service}Service/{method}", json.dumps(request), headers)
    response = connection.getresponse()
    assert response.status == status, response.read()
    return json.load(response)


def cli(arguments, stdin=""):
    return subprocess.check_output([os.environ["CLAIMLOCK_BIN"], *shlex.split(arguments)], input=stdin, text=True)


for key in ["paid", "unpaid"]:
    grant = {"key": key, "claimToken": uuid.uuid4().hex}
    assert "claimed" in call("Claim", **grant, operation=key, onLeaseOver="LEASE_OVER_POLICY_MARK_UNCERTAIN")
    assert "abandoned" in call("Abandon", **grant, effect="ABANDON_EFFECT_UNKNOWN")
etag = call("InspectClaim", "Admin", key="paid")["claim"]["etag"]
cli(f"claims resolve paid --extend 1h --etag {etag} --reason r")
unpaid = cli("claims ls --state uncertain --operation unpaid --max-age 1h --scan -o json")
cli("claims resolve --from - --forget --yes --reason r", unpaid)
verdict = {"resolution": "complete", "reason": "r", "response": {"status": 201, "body": "e30="}}
cli(f"claims reconcile --min-age 0s --jobs 2 --timeout 60s -- echo '{json.dumps(verdict)}'")
assert call("Claim", key="paid", operation="paid")["replay"]["response"] == verdict["response"]
assert "claimed" in call("Claim", key="unpaid")
assert call("Claim", status=400)["code"] == "invalid_argument"

term = call("AcquireLock", resource="report", holder="a", lease="600s")["acquired"]["fencingToken"]
assert call("WatchLock", resource="report")["holder"]["fencingToken"] == term
assert term in cli("locks watch report --once -o json")
assert int(cli("lead scheduler --holder a --lease 60s -- printenv CLAIMLOCK_FENCING_TOKEN")) > 0
assert json.loads(cli("lock a --also b -- printenv CLAIMLOCK_FENCING_TOKENS")).keys() == {"a", "b"}
