"""Who was in the way: Python and Java contend on two instances, under stock auto-instrumentation."""

import os
import secrets
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from collector import Collector, attribute
from shop import HTTP, Worker
from support import ROOT, claimlock, redis, run, until

from claimlock.testing import start_claimlock

HERE, TARGET = Path(__file__).parent, ROOT / "clients/java/conformance/target"
# "bare-java" has no OpenTelemetry API on its class path.
INSTANCES = {"python": "instance-a", "java": "instance-b", "bare-java": "instance-b"}
CONTESTS = [
    (kind, holder, waiter)
    for kind in ("lock", "claim")
    for holder, waiter in [("python", "java"), ("java", "python"), ("bare-java", "python"), ("python", "bare-java")]
]
LOSERS = ["python", "java"]
# gRPC instrumentation sees the streams of these. The Python client has spans only for the calls of a request.
INSTRUMENTED = ["java", "bare-java"]


def commands(directory):
    jars = [jar for jar in (TARGET / "classpath").read_text().split(":") if "opentelemetry" not in jar]
    path = ":".join([str(directory), *jars])
    api = ":".join(f"{TARGET}/opentelemetry-{name}.jar" for name in ("api", "context", "common"))
    run("javac", "-proc:none", "-cp", path, "-d", directory, HERE / "Contender.java")
    java = ["java", "-XX:TieredStopAtLevel=1", f"-javaagent:{TARGET}/opentelemetry-javaagent.jar", "-cp"]
    return {
        "python": [Path(sys.executable).with_name("opentelemetry-instrument"), sys.executable, HERE / "contender.py"],
        "java": [*java, f"{path}:{api}", "Contender"],
        "bare-java": [*java, path, "Contender"],
    }


class Deployment(ExitStack):
    def start(self, directory):
        self.gates, self.threads = directory, self.enter_context(ThreadPoolExecutor(32))
        self.collector = self.enter_context(Collector())
        flags = ["--redis-url", f"redis://127.0.0.1:{self.enter_context(redis())}"]
        flags += ["--max-stream-duration", "2s", "--trace-identifiers"]
        self.servers = {
            name: self.enter_context(start_claimlock(flags=flags, environ=self._exporting(name)))
            for name in set(INSTANCES.values())
        }
        self.workers = dict(self.threads.map(self._start_worker, commands(directory).items()))

    def _exporting(self, service):
        return {
            "OTEL_SERVICE_NAME": service,
            "OTEL_EXPORTER_OTLP_ENDPOINT": self.collector.http_url,
            "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
            "OTEL_BSP_SCHEDULE_DELAY": "100",
            "OTEL_METRICS_EXPORTER": "none",
            "OTEL_LOGS_EXPORTER": "none",
        }

    def _start_worker(self, program):
        name, command = program
        own = {"CLAIMLOCK_ENDPOINT": self.servers[INSTANCES[name]].endpoint, "GATES": str(self.gates)}
        worker = Worker(command, os.environ | self._exporting(name) | own)
        self.callback(worker.kill)
        return name, worker

    def spans(self, service, suffix):
        own = [span for span in self.collector.spans if self.collector.service_of[span.span_id] == service]
        return [span for span in own if span.name.endswith(suffix)]


class Request:
    """One HTTP request, in a trace of its own."""

    def __init__(self, deployment, program, name):
        self.deployment, self.program, self.name, self.trace_id = deployment, program, name, secrets.token_bytes(16)
        (deployment.gates / name).touch()
        headers = {"traceparent": f"00-{self.trace_id.hex()}-{secrets.token_hex(8)}-01"}
        self.reply = deployment.threads.submit(HTTP.get, f"{deployment.workers[program].url}/{name}", headers=headers)

    def spans(self, service, suffix=""):
        return [span for span in self.deployment.spans(service, suffix) if span.trace_id == self.trace_id]

    def attempts(self):
        """The SERVER spans of its AcquireLock or Claim calls."""
        return self.spans(INSTANCES[self.program], ("/AcquireLock", "/Claim"))

    def finish(self):
        """Returns the status, once the request's own span has arrived."""
        (self.deployment.gates / self.name).unlink(missing_ok=True)
        status = self.reply.result().status_code
        until(lambda: self.spans(self.program, "GET /"))
        return status


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    with Deployment() as deployment:
        deployment.start(tmp_path_factory.mktemp("contention"))
        yield deployment


@pytest.fixture(scope="module")
def requests(deployment):
    """Runs the scenario. Returns each contest's holder and waiter, and each loser's request."""
    holders = [Request(deployment, contest[1], "-".join(contest)) for contest in CONTESTS]
    # The healthy requests open the KeepAlive streams, which then rotate.
    until(lambda: all(deployment.spans(program, "/KeepAlive") for program in INSTRUMENTED))
    losers = {program: Request(deployment, program, f"forced-{program}") for program in LOSERS}
    until(lambda: all(request.attempts() for request in [*holders, *losers.values()]))
    waiters = [Request(deployment, contest[2], "-".join(contest)) for contest in CONTESTS]
    until(lambda: all(len(waiter.attempts()) >= 3 for waiter in waiters), what="three rotations of each wait")
    until(lambda: all(len(deployment.spans(program, "/KeepAlive")) >= 3 for program in INSTRUMENTED))
    for program, loser in losers.items():
        endpoint = deployment.servers[INSTANCES[program]].endpoint
        result = claimlock("locks", "release", loser.name, "--yes", "--reason=test", "--endpoint", endpoint)
        assert result.returncode == 0, result.stderr
    until(lambda: all(loser.spans(program, "lease lost") for program, loser in losers.items()), what="the losses")
    assert {loser.finish() for loser in losers.values()} == {409}
    assert {request.finish() for request in holders + waiters} == {200}
    methods = ("/AcquireLock", "/Claim", "/ReleaseLock", "/Complete")
    calls = {span.span_id for program in INSTANCES for span in deployment.spans(program, methods)}
    until(lambda: calls <= {span.parent_span_id for span in deployment.collector.spans}, what="each call's SERVER span")
    return dict(zip(CONTESTS, zip(holders, waiters, strict=True), strict=True)) | losers


@pytest.mark.parametrize("contest", CONTESTS, ids="-".join)
def test_a_waiters_span_leads_to_the_holder(requests, contest):
    holder, waiter = requests[contest]
    grant = min(holder.attempts(), key=lambda span: span.start_time_unix_nano)
    attempts = sorted(waiter.attempts(), key=lambda span: span.start_time_unix_nano)
    # The last attempt has not waited if the holder finished between two attempts.
    for span in [span for span in attempts if span.links or span in attempts[:3]]:
        assert [(link.trace_id, link.span_id) for link in span.links] == [(holder.trace_id, grant.span_id)]
        assert attribute(span, "claimlock.holder.trace_id") == holder.trace_id.hex()


@pytest.mark.parametrize("contest", CONTESTS, ids="-".join)
def test_a_healthy_trace_has_only_its_own_calls(deployment, requests, contest):
    for request in requests[contest]:
        trace = [span for span in deployment.collector.spans if span.trace_id == request.trace_id]
        assert not [span.name for span in trace if span.status.code == span.status.STATUS_CODE_ERROR]
        calls = {span.name.rpartition("/")[2] for span in trace if "claimlock.v1" in span.name}
        assert calls <= ({"AcquireLock", "ReleaseLock"} if contest[0] == "lock" else {"Claim", "Complete"})
        names = {attribute(span, "claimlock.resource") or attribute(span, "claimlock.key") for span in trace}
        assert names == {request.name, None}
        services = {deployment.collector.service_of[span.span_id] for span in trace}
        assert services == {request.program, INSTANCES[request.program]}


@pytest.mark.parametrize("program", INSTANCES)
def test_a_rotated_stream_is_a_trace_without_an_error(deployment, requests, program):
    spans = deployment.spans(program, "/KeepAlive")
    assert bool(spans) == (program in INSTRUMENTED)
    for span in spans:
        assert (span.parent_span_id, span.status.code) == (b"", span.status.STATUS_CODE_UNSET)


@pytest.mark.parametrize("program", LOSERS)
def test_a_loss_is_only_in_its_holders_trace(deployment, requests, program):
    loser = requests[program]
    [loss], [parent] = deployment.spans(program, "lease lost"), loser.spans(program, "GET /")
    assert (loss.trace_id, loss.parent_span_id) == (loser.trace_id, parent.span_id)
    assert (loss.status.code, loss.end_time_unix_nano) == (loss.status.STATUS_CODE_ERROR, loss.start_time_unix_nano)
    assert {each.key: attribute(loss, each.key) for each in loss.attributes if not each.key.startswith("thread.")} == {
        "error.type": "lease_lost",
        "claimlock.outcome": "lost",
        "claimlock.loss_reason": "forced",
        "claimlock.fencing_token": attribute(loser.attempts()[0], "claimlock.fencing_token"),
    }
