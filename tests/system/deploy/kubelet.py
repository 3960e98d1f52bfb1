"""Runs an admitted Pod's container as a local process, with its arguments, environment and files.

Only three things are translated: mount paths move into a directory, listen addresses become free loopback ports, and
the API server's in-cluster name and the pod's host aliases become their addresses.
"""

import base64
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
from cluster import Namespace
from support import Daemon, claimlock, daemon, wait_until_ready


@dataclass
class Container:
    server: Daemon
    spec: Any
    addresses: dict[int, str]
    """The loopback address of each container port."""
    env: dict[str, str]

    def probe(self, kind: str) -> bool:
        """Calls grpc.health.v1.Health/Check in plaintext, as the kubelet does."""
        probe = self.spec[f"{kind}Probe"]["grpc"]
        service = probe["service"].encode()
        with grpc.insecure_channel(self.addresses[probe["port"]]) as channel:
            check = channel.unary_unary("/grpc.health.v1.Health/Check")
            # Field 1 of the request is the service. Field 1 of the response is the status, and 1 is SERVING.
            return check(bytes([0x0A, len(service)]) + service, timeout=30) == b"\x08\x01"


def volume_files(namespace: Namespace, pod: Any, volume: Any) -> Iterator[tuple[str, str]]:
    for source in volume["projected"]["sources"] if "projected" in volume else [volume]:
        if token := source.get("serviceAccountToken"):
            yield token["path"], namespace.token(pod["spec"]["serviceAccountName"])
        for kind in source.keys() & {"configMap", "secret"}:
            data = namespace.get(kind, source[kind]["name"])["data"]
            for item in source[kind].get("items") or [{"key": key, "path": key} for key in data]:
                value = data[item["key"]]
                yield item["path"], base64.b64decode(value).decode() if kind == "secret" else value
        for item in source.get("downwardAPI", {}).get("items", []):
            if name := re.fullmatch(r"metadata.annotations\['(.*)'\]", item["fieldRef"]["fieldPath"]):
                yield item["path"], pod["metadata"]["annotations"][name[1]]
        if claim := source.get("persistentVolumeClaim"):
            assert namespace.get("pvc", claim["claimName"])


@contextmanager
def run_pod(namespace: Namespace, pod: Any, root: Path) -> Iterator[Container]:
    (spec,) = pod["spec"]["containers"]
    mounts = {mount["name"]: mount["mountPath"] for mount in spec["volumeMounts"]}

    def translate(text: str) -> str:
        text = text.replace("https://kubernetes.default.svc/", f"{namespace.cluster.url}/")
        return re.sub("|".join(map(re.escape, mounts.values())), lambda path: f"{root}{path[0]}", text)

    for volume in pod["spec"]["volumes"]:
        directory = Path(translate(mounts[volume["name"]]))
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        for name, content in volume_files(namespace, pod, volume):
            (directory / name).write_text(translate(content))
            (directory / name).chmod((volume.get("projected") or volume["configMap"])["defaultMode"])

    env = {"PATH": os.environ["PATH"]} | {variable["name"]: translate(variable["value"]) for variable in spec["env"]}
    # The rules for TLS and authentication are stricter on the real listen addresses than on loopback.
    checked = claimlock("config", **env)
    assert (checked.returncode, checked.stderr) == (0, ""), checked.stderr
    listeners = ["CLAIMLOCK_GRPC_ADDR", "CLAIMLOCK_HTTP_ADDR"]
    ports = [int(env[name].rpartition(":")[2]) for name in listeners]
    assert ports == [port["containerPort"] for port in spec["ports"]]
    with daemon(
        os.environ["CLAIMLOCK_BIN"], *spec["args"], env=env | dict.fromkeys(listeners, "127.0.0.1:0")
    ) as server:
        addresses = dict(zip(ports, wait_until_ready(server), strict=True))
        for alias in pod["spec"].get("hostAliases", []):
            assert (alias["ip"], env["CLAIMLOCK_ENDPOINT"]) == ("127.0.0.1", f"https://{alias['hostnames'][0]}:7420")
            env["CLAIMLOCK_ENDPOINT"] = f"https://{addresses[7420]}"
        yield Container(server, spec, addresses, env)
        server.process.terminate()
        assert server.process.wait(pod["spec"]["terminationGracePeriodSeconds"]) == 0
