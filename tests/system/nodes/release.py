"""The chart, installed on the nodes of cluster.sh."""

import re
from pathlib import Path
from typing import Any

from deploy.cluster import Namespace
from support import ROOT, eventually

CHART = ROOT / "deploy/helm/claimlock"
(VERSION,) = re.findall(r"^appVersion: (\S+)", (CHART / "Chart.yaml").read_text(), re.MULTILINE)
NODES = ["one", "two"]


def install(namespace: Namespace, *options: str | Path, chart: Path = CHART, insecure: bool = True) -> str:
    """Waits until the release is ready, and returns the endpoint that its notes print."""
    image = "--set=image.repository=registry.example.com/claimlock"
    result = namespace.helm("install", "claimlock", chart, image, *options, *["--set=insecure=true"] * insecure)
    assert result.returncode == 0, result.stderr
    ready_pods(namespace)
    (endpoint,) = re.findall(r"CLAIMLOCK_ENDPOINT=(\S+)", result.stdout)
    return endpoint


def ready_pods(namespace: Namespace) -> Any:
    """Waits until the Deployment has only current pods, all of them ready."""
    namespace.kubectl("rollout", "status", "deployment/claimlock", "--timeout=3m")
    replicas = namespace.get("deployment", "claimlock")["spec"]["replicas"]

    def settled() -> Any:
        pods = namespace.list("pod", "--selector=app.kubernetes.io/name=claimlock")
        return len(pods) == replicas and all(map(is_ready, pods)) and pods

    return eventually(f"exactly {replicas} pods, all ready", settled)


def is_ready(resource: Any) -> bool:
    conditions = {each["type"]: each["status"] for each in resource["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in resource["metadata"]


def container(pod: Any) -> Any:
    return pod["status"]["containerStatuses"][0]


def placement(namespace: Namespace) -> list[str]:
    return sorted(pod["spec"]["nodeName"] for pod in ready_pods(namespace))


def roll(namespace: Namespace) -> None:
    namespace.kubectl("rollout", "restart", "deployment/claimlock")
    ready_pods(namespace)
