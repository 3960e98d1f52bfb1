"""A Kubernetes control plane on loopback. It has no nodes, so pods are admitted but never run."""

import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from support import attempt, daemon, eventually, free_port, run

ISSUER = "https://kubernetes.default.svc.cluster.local"


class Cluster:
    def __init__(self, directory: Path, url: str) -> None:
        self.url = url
        # Nothing of the user's own Kubernetes or Helm configuration applies.
        self.env = {"PATH": os.environ["PATH"], "HOME": str(directory), "KUBECONFIG": str(directory / "kubeconfig")}

    def kubectl(self, *arguments: str | Path, input: str = "") -> str:
        return run("kubectl", *arguments, input=input, env=self.env)

    def namespace(self) -> Namespace:
        """Creates a namespace that enforces the `restricted` Pod Security Standard."""
        name = f"test-{secrets.token_hex(4)}"
        self.kubectl("create", "namespace", name)
        self.kubectl("label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
        namespace = Namespace(self, name)
        eventually("the namespace's defaults", lambda: namespace.list("serviceaccount") and namespace.list("configmap"))
        return namespace


class Namespace:
    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.name = cluster, name

    def kubectl(self, *arguments: str | Path, input: str = "") -> str:
        return self.cluster.kubectl("--namespace", self.name, *arguments, input=input)

    def helm(self, *arguments: str | Path, input: str = "") -> subprocess.CompletedProcess[str]:
        return attempt("helm", "--namespace", self.name, *arguments, input=input, env=self.cluster.env)

    def get(self, kind: str, name: str) -> Any:
        return json.loads(self.kubectl("get", kind, name, "--output=json"))

    def list(self, kind: str, *options: str) -> Any:
        return json.loads(self.kubectl("get", kind, *options, "--output=json"))["items"]

    def rejections(self) -> Any:
        return [event["message"] for event in self.list("event", "--field-selector=reason=FailedCreate")]

    def pods(self, count: int) -> Any:
        """Waits for exactly this many pods. Helm succeeds even if Pod Security rejects them."""

        def created() -> Any:
            violations = [message for message in self.rejections() if "PodSecurity" in message]
            assert not violations, violations
            pods = self.list("pod")
            return len(pods) == count and pods

        return eventually(f"{count} pods", created)

    def token(self, account: str, *options: str) -> str:
        return self.kubectl("create", "token", account, *options).strip()


@contextmanager
def control_plane(directory: Path, certificates: Path) -> Iterator[Cluster]:
    etcd, peer, port = f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}", free_port()
    cluster, token = Cluster(directory, f"https://127.0.0.1:{port}"), secrets.token_hex()
    (directory / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    run("openssl", "genrsa", "-out", directory / "accounts.key", "2048")
    ca = certificates / "ca.crt"
    cluster.kubectl("config", "set-cluster", "test", f"--server={cluster.url}", f"--certificate-authority={ca}")
    cluster.kubectl("config", "set-credentials", "admin", f"--token={token}")
    cluster.kubectl("config", "set-context", "test", "--cluster=test", "--user=admin")
    cluster.kubectl("config", "use-context", "test")
    commands = [
        f"""etcd --data-dir=etcd --listen-client-urls={etcd} --advertise-client-urls={etcd} --listen-peer-urls={peer}
            --initial-advertise-peer-urls={peer} --initial-cluster=default={peer}""",
        f"""kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 --advertise-address=127.0.0.1
            --secure-port={port} --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/16
            --tls-cert-file={certificates}/tls.crt --tls-private-key-file={certificates}/tls.key
            --token-auth-file=tokens --authorization-mode=RBAC --service-account-issuer={ISSUER}
            --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key""",
        f"""kube-controller-manager --kubeconfig=kubeconfig --secure-port=0 --leader-elect=false --root-ca-file={ca}
            --flex-volume-plugin-dir=plugins""",
    ]
    with ExitStack() as stack:
        for command in commands:
            process = stack.enter_context(daemon(*command.split(), cwd=directory, env=cluster.env))
            if command.startswith("kube-apiserver"):
                ready = ("kubectl", "get", "--raw", "/readyz")
                process.wait_for("the API server", lambda ready=ready: attempt(*ready, env=cluster.env).returncode == 0)
        yield cluster
