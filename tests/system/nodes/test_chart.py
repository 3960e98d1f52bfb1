"""What the chart and its pages promise of scheduling, memory limits, Jobs, certificates and volumes."""

import json
import os
import re
import socket

import grpc
import pytest
from release import CHART, NODES, VERSION, container, install, placement, ready_pods, roll
from support import ROOT, code_blocks, daemon, eventually, once, run

from claimlock.v1 import coordination_pb2 as pb
from claimlock.v1.coordination_pb2_grpc import CoordinationServiceStub

SHELL = "registry.example.com/shell:1"
ZONE = "topology.kubernetes.io/zone"


@pytest.fixture(params=["no-zones", "zones"])
def uneven_nodes(cluster, request):
    """Reserves a quarter of the first node's CPU, which makes the scheduler prefer the second."""
    cpus = int(cluster.kubectl("get", "node/one", "--output=jsonpath={.status.allocatable.cpu}"))
    busy = {"name": "busy", "image": SHELL, "resources": {"requests": {"cpu": f"{cpus * 250}m"}}}
    pod = {"spec": {"nodeName": "one", "containers": [busy]}}
    eventually("the default account", lambda: cluster.kubectl("get", "serviceaccount", "--output=name"))
    cluster.kubectl("run", "busy", f"--image={SHELL}", f"--overrides={json.dumps(pod)}")
    if request.param == "zones":
        for node in NODES:
            cluster.kubectl("label", "node", node, f"{ZONE}={node}")
    yield
    cluster.kubectl("label", "nodes", "--all", f"{ZONE}-")
    cluster.kubectl("delete", "pod", "busy", "--now")


@pytest.mark.usefixtures("uneven_nodes")
def test_pods_are_apart_also_after_a_rolling_update(namespace, redis_url):
    install(namespace, f"--set=redis.url={redis_url}")
    assert placement(namespace) == NODES
    roll(namespace)
    assert placement(namespace) == NODES


@pytest.mark.usefixtures("uneven_nodes")
def test_control_the_chart_of_0_6_0_puts_them_together(namespace, redis_url, tmp_path):
    run("git", "archive", "--output", tmp_path / "deploy.tar", "cdc01e61", "deploy", cwd=ROOT)
    run("tar", "xf", "deploy.tar", cwd=tmp_path)
    options = [f"--set=redis.url={redis_url}", f"--set=image.tag={VERSION}-slim"]
    install(namespace, *options, chart=tmp_path / CHART.relative_to(ROOT), insecure=False)
    roll(namespace)
    assert len(set(placement(namespace))) == 1


@pytest.mark.parametrize("waits", [True, False], ids=["default", "control-without-wait"])
def test_a_rolling_update_outlasts_the_dns_cache(namespace, redis_url, waits):
    def resolve():
        return set(socket.gethostbyname_ex(f"claimlock-headless.{namespace.name}.svc.cluster.local.")[2])

    install(namespace, f"--set=redis.url={redis_url},drain.delaySeconds=0")
    if not waits:
        namespace.kubectl("patch", "deployment/claimlock", '--patch={"spec": {"minReadySeconds": 0}}')
    assert len(resolve()) == 2
    roll(namespace)
    assert bool(resolve() & {pod["status"]["podIP"] for pod in ready_pods(namespace)}) == waits


def test_one_node_is_enough(namespace, redis_url):
    namespace.kubectl("cordon", "two")
    install(namespace, f"--set=redis.url={redis_url}")
    roll(namespace)
    assert placement(namespace) == ["one", "one"]


def test_the_default_installation_logs_no_warning(namespace):
    endpoint = install(namespace)
    assert once("job", "first", CLAIMLOCK_ENDPOINT=endpoint) == "first"
    # The kubelet applies fsGroup to the volume again for the second pod.
    for restart in [False, True]:
        if restart:
            roll(namespace)
        log = namespace.kubectl("logs", "deployment/claimlock")
        assert set(re.findall(r'"level":"(\w+)"', log)) == {"INFO"}, log
    assert once("job", "second", CLAIMLOCK_ENDPOINT=endpoint) == "first"


def test_the_embedded_store_fills_up_within_its_memory_limit(namespace):
    endpoint = install(namespace, "--set=resources.limits.memory=256Mi")
    response = pb.StoredResponse(body=os.urandom(200_000))
    stored, refusals = [], set()
    with grpc.insecure_channel(endpoint.removeprefix("http://")) as channel:
        stub = CoordinationServiceStub(channel)

        def claim(key):
            return stub.Claim(pb.ClaimRequest(key=key, claim_token=key.zfill(32), lease={"seconds": 300}), timeout=30)

        def complete(key):
            request = pb.CompleteRequest(key=key, claim_token=key.zfill(32), response=response)
            assert stub.Complete(request, timeout=30).HasField("completed")
            stored.append(key)

        assert claim("running").HasField("claimed")
        for key in map(str, range(1150)):
            try:
                claim(key)
            except grpc.RpcError as error:
                refusals.add(error.details())
            else:
                complete(key)
        assert {"store is full" in message for message in refusals} == {True}, refusals
        metrics = f"http://claimlock-headless.{namespace.name}.svc:7421/metrics"
        eventually("the alert's metric", lambda: re.search(r"(?m)^claimlock_store_full\S* 1$", run("curl", metrics)))
        complete("running")
        assert len(stored) > 100
        for key in stored:
            assert stub.Claim(pb.ClaimRequest(key=key), timeout=30).replay.response == response
    (pod,) = ready_pods(namespace)
    assert container(pod)["restartCount"] == 0
    # The server restarts a store that was killed, which the container does not show.
    assert namespace.kubectl("logs", "deployment/claimlock").count("started the embedded server") == 1


@pytest.mark.parametrize("waits", [True, False], ids=["documented", "control-without-wait"])
def test_the_cron_job_completes_with_a_duplicate_pod(namespace, redis_url, waits):
    """The default backoffLimit takes about seven minutes to reach. With a limit of 1, a report of 40 s is enough."""
    install(namespace, f"--set=redis.url={redis_url}")
    (manifest,) = code_blocks("guides/scheduled-jobs.md", "yaml")
    manifest = manifest.replace("registry.example.com/report", SHELL)
    namespace.kubectl("create", "--filename=-", input=manifest if waits else re.sub(r'"--wait", "\w+",', "", manifest))
    patch = {"spec": {"jobTemplate": {"spec": {"parallelism": 2, "backoffLimit": 1}}}}
    namespace.kubectl("patch", "cronjob/report", "--patch", json.dumps(patch))
    namespace.kubectl("create", "job", "report", "--from=cronjob/report")
    conditions = eventually("the Job's end", lambda: namespace.get("job", "report")["status"].get("conditions"))
    assert conditions[0]["reason"] == ("CompletionsReached" if waits else "BackoffLimitExceeded")
    if waits:
        first, second = re.findall(r"written by \S+", namespace.kubectl("logs", "--selector=job-name=report"))
        assert first == second


def test_the_certificate_of_init_has_every_address(namespace, redis_url, tmp_path):
    directory = tmp_path / "deployment"
    run(os.environ["CLAIMLOCK_BIN"], "init", directory, "--kubernetes", namespace.name, "--redis-url", redis_url)
    namespace.kubectl("create", "--filename", directory / "kubernetes/secret.json")
    without_operator = "--set=metrics.serviceMonitor.enabled=false,metrics.alerts.enabled=false"
    endpoints = [install(namespace, "--values", directory / "kubernetes/values.yaml", without_operator, insecure=False)]
    for service in ["claimlock", "claimlock-headless"]:
        labels = [service, namespace.name, "svc", "cluster.local"]
        endpoints += [f"https://{'.'.join(labels[:count])}:7420" for count in range(1, 5)]
    client = dict(line.split("=") for line in (directory / "application/claimlock.env").read_text().split())
    endpoints.append(client["CLAIMLOCK_ENDPOINT"])
    client["LOCALDOMAIN"] = f"{namespace.name}.svc.cluster.local svc.cluster.local cluster.local"  # As in its pods.
    with daemon("kubectl", "port-forward", f"--namespace={namespace.name}", "service/claimlock", "7420") as forward:
        forward.wait_for_log("Forwarding from")
        for endpoint in [*endpoints, "https://localhost:7420"]:
            assert once("job", endpoint, **client | {"CLAIMLOCK_ENDPOINT": endpoint}) == endpoints[0]
