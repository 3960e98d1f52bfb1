"""Installs the packaged chart on a real API server, and runs the binary as its pods describe."""

import base64
import json
import os
import re
import shutil
from contextlib import ExitStack
from urllib.request import urlopen

import pytest
from cluster import control_plane
from kubelet import run_pod
from stores import create_certificates, postgres
from support import ROOT, claimlock, code_blocks, daemon, eventually, once, redis, run

CHART = ROOT / "deploy/helm/claimlock"
PREVIOUS_RELEASE = "8f129467"  # 0.7.0
REDIS = "redis.url=redis://127.0.0.1:1"
LEDGER = "ledger.url=postgres://claimlock@127.0.0.1:1/claimlock"
QUORUM = "lockQuorum.urls={redis://127.0.0.1:1,redis://127.0.0.1:2,redis://127.0.0.1:3}"


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    return create_certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, certificates):
    with control_plane(tmp_path_factory.mktemp("cluster"), certificates) as cluster:
        # The Prometheus Operator's kinds, without their schemas.
        for kind in ["ServiceMonitor", "PrometheusRule"]:
            plural, group = f"{kind.lower()}s", "monitoring.coreos.com"
            schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
            definition = {
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "CustomResourceDefinition",
                "metadata": {"name": f"{plural}.{group}"},
                "spec": {
                    "group": group,
                    "scope": "Namespaced",
                    "names": {"kind": kind, "plural": plural},
                    "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
                },
            }
            cluster.kubectl("create", "--filename=-", input=json.dumps(definition))
        cluster.kubectl("wait", "crd", "--all", "--for=condition=Established", "--timeout=2m")
        yield cluster


@pytest.fixture(scope="module")
def chart(cluster, tmp_path_factory):
    directory = tmp_path_factory.mktemp("chart")
    run("helm", "lint", "--strict", CHART, env=cluster.env)
    run("helm", "package", CHART, "--destination", directory, env=cluster.env)
    (archive,) = directory.iterdir()
    return archive


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    directory = tmp_path_factory.mktemp("released")
    run("git", "archive", "--output", directory / "deploy.tar", PREVIOUS_RELEASE, "deploy", cwd=ROOT)
    run("tar", "xf", "deploy.tar", cwd=directory)
    return directory / CHART.relative_to(ROOT)


@pytest.fixture
def namespace(cluster):
    return cluster.namespace()


def try_install(namespace, chart, *settings, values="", insecure=True):
    options = [setting if setting.startswith("--") else f"--set={setting}" for setting in settings]
    # The released chart, which is a directory, has no such value.
    options += ["--set=insecure=true"] * (insecure and chart.is_file())
    return namespace.helm("upgrade", "--install", "claimlock", chart, "--values=-", *options, input=values)


def install(namespace, chart, *settings, **options):
    result = try_install(namespace, chart, *settings, **options)
    assert result.returncode == 0, result.stderr


def assert_probes_pass(container):
    assert all(container.probe(kind) for kind in ["startup", "liveness", "readiness"])


@pytest.mark.parametrize(
    ("settings", "missing"),
    [
        ([], ["TLS", "authentication"]),
        ([REDIS, "service.type=LoadBalancer"], ["TLS", "authentication"]),
        (["tls.certSecret.name=a"], ["authentication"]),
        (["auth.serviceAccounts.enabled=true"], ["TLS"]),
        (["tls.certSecret.name=a,auth.credentialsSecret.name=a"], []),
        (["config.tls-cert-file=/a,extraEnv[0].name=CLAIMLOCK_CREDENTIALS_FILE,extraEnv[0].value=/a"], []),
    ],
    ids=str,
)
def test_tls_and_authentication_are_required(namespace, chart, released, settings, missing):
    fresh = try_install(namespace, chart, *settings, "--dry-run=server", insecure=False)
    install(namespace, released, *settings)
    upgrade = try_install(namespace, chart, "--reuse-values", insecure=False)
    for result in [fresh, upgrade]:
        assert re.findall(r"(TLS|authentication) \(", result.stderr) == missing
        assert (result.returncode != 0, "claimlock init" in result.stderr) == (bool(missing), bool(missing))
    install(namespace, chart, "--reuse-values")


def test_the_quick_start_is_one_instance_that_keeps_its_data(namespace, chart, tmp_path):
    install(namespace, chart)
    (pod,) = namespace.pods(1)
    (version,) = re.findall(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)
    assert pod["spec"]["containers"][0]["image"] == f"claimlock:{version}"
    assert pod["spec"]["enableServiceLinks"] is False
    assert namespace.get("deployment", "claimlock")["spec"]["strategy"] == {"type": "Recreate"}
    assert namespace.list("pdb") == []
    for output in ["first", "second"]:
        with run_pod(namespace, pod, tmp_path) as container:
            assert once("job", output, CLAIMLOCK_ENDPOINT=f"http://{container.addresses[7420]}") == "first"
            assert_probes_pass(container)
    assert (tmp_path / "var/lib/claimlock/appendonlydir").is_dir()

    assert namespace.helm("uninstall", "claimlock").returncode == 0
    assert "deletionTimestamp" not in namespace.get("pvc", "claimlock")["metadata"]


def test_the_values_and_secret_of_init_work(namespace, chart, certificates, tmp_path):
    ca, cert, key = (certificates / name for name in ["ca.crt", "tls.crt", "tls.key"])
    directory = tmp_path / "deployment"
    secret = directory / "kubernetes/secret.json"
    with (
        redis("--appendonly", "yes", "--requirepass", "secret", certificates=certificates) as redis_port,
        postgres("claimlock", "secret", certificates) as ledger_port,
        postgres("shop", "secret") as shop_port,
    ):
        shop = f"postgres://shop:secret@127.0.0.1:{shop_port}/shop"
        tls = f"sslmode=verify-full&sslrootcert={ca}&sslcert={cert}&sslkey={key}"
        flags = f"""--kubernetes {namespace.name} --redis-url rediss://:secret@stores.test:{redis_port}
            --redis-ca-file {ca} --redis-cert-file {cert} --redis-key-file {key} --steps-database-url {shop}
            --ledger-url postgres://claimlock:secret@stores.test:{ledger_port}/claimlock?{tls}"""
        run(os.environ["CLAIMLOCK_BIN"], "init", directory, *flags.split())
        run("psql", shop, "-f", directory / "database.sql")
        # init refuses loopback, but these pods run on the stores' machine.
        url = json.loads(secret.read_text())["data"]["redis-url"]
        local_url = base64.b64encode(base64.b64decode(url).replace(b"stores.test", b"127.0.0.1")).decode()
        secret.write_text(secret.read_text().replace(url, local_url))
        values = (directory / "kubernetes/values.yaml").read_text().replace("stores.test", "127.0.0.1")
        namespace.kubectl("create", "-f", secret)
        install(namespace, chart, "drain.delaySeconds=0", values=values, insecure=False)
        assert namespace.get("prometheusrule", "claimlock")
        assert namespace.get("servicemonitor", "claimlock")
        run(os.environ["CLAIMLOCK_BIN"], "renew-certificate", directory, "--host", "127.0.0.1")
        namespace.kubectl("replace", "-f", secret)
        client = dict(line.split("=") for line in (directory / "application/claimlock.env").read_text().split())
        for pod, output in zip(namespace.pods(2), ["first", "second"], strict=True):
            with run_pod(namespace, pod, tmp_path / output) as container:
                client["CLAIMLOCK_ENDPOINT"] = f"https://{container.addresses[7420]}"
                assert once("job", output, **client) == "first"
                report = claimlock("doctor", **container.env)
                assert (report.returncode, "ok    steps: shop" in report.stdout) == (0, True), report.stdout


def test_the_documented_production_values_work(namespace, chart, certificates, tmp_path):
    def create_secret(name, **data):
        namespace.kubectl("create", "secret", "generic", name, *(f"--from-literal={k}={v}" for k, v in data.items()))

    def token(account, audience="claimlock"):
        return {"CLAIMLOCK_CREDENTIAL": namespace.token(account, f"--audience={audience}")}

    files = {name: (certificates / name).read_text() for name in ["ca.crt", "tls.crt", "tls.key"]}
    create_secret("claimlock-tls", **files)
    create_secret("claimlock-redis", password="redis-secret", **files)
    create_secret("claimlock-postgres", password="postgres-secret", **files)
    create_secret("claimlock-encryption", keys=f"k1 {base64.b64encode(os.urandom(32)).decode()}")
    for account in ["checkout", "operator"]:
        namespace.kubectl("create", "serviceaccount", account)
    create_secret("doctor", token=token("operator")["CLAIMLOCK_CREDENTIAL"])
    acl = ["--user", "claimlock", "on", ">redis-secret", "~*", "&*", "+@all", "--requirepass", "other"]

    with ExitStack() as stack:
        redis_port = stack.enter_context(redis("--appendonly", "yes", *acl, certificates=certificates))
        postgres_port = stack.enter_context(postgres("claimlock", "postgres-secret", certificates))
        values = code_blocks("kubernetes.md", "yaml")[0].replace(
            "serviceaccount:claimlock:", f"serviceaccount:{namespace.name}:"
        )
        install(
            namespace,
            chart,
            f"redis.url=rediss://claimlock@127.0.0.1:{redis_port}",
            f"ledger.url=postgres://claimlock@127.0.0.1:{postgres_port}/claimlock",
            "redis.clientCertSecret.name=claimlock-redis",
            "ledger.clientCertSecret.name=claimlock-postgres",
            "tls.clientCaSecret.name=claimlock-tls,cli.tokenSecretName=doctor,drain.delaySeconds=5",
            values=values,
            insecure=False,
        )
        pods = namespace.pods(3)
        containers = [stack.enter_context(run_pod(namespace, pod, tmp_path / pod["metadata"]["name"])) for pod in pods]
        first, second, third = (
            {
                "CLAIMLOCK_ENDPOINT": f"https://{container.addresses[7420]}",
                "CLAIMLOCK_CA_FILE": str(certificates / "ca.crt"),
                "CLAIMLOCK_CLIENT_CERT_FILE": str(certificates / "tls.crt"),
                "CLAIMLOCK_CLIENT_KEY_FILE": str(certificates / "tls.key"),
            }
            for container in containers
        )
        checkout, operator = token("checkout"), token("operator")

        assert once("job", "first", **first, **checkout) == "first"
        assert once("job", "second", **second, **checkout) == "first"
        assert claimlock("acquire", "report", "--lease=10m", **first, **checkout).returncode == 0
        assert claimlock("acquire", "report", **third, **checkout).returncode == 75
        release = ["locks", "release", "report", "--reason=test", "--yes", f"--tenant={namespace.name}"]
        for rejected in [{}, token("operator", audience="other"), checkout]:
            assert claimlock(*release, **third, **rejected).returncode == 77
        assert claimlock(*release, **third, **operator).returncode == 0
        assert claimlock("acquire", "report", "--tenant=other", **first, **checkout).returncode == 77
        for container in containers:
            container.server.wait_for_log("ledger is available")
            assert "encryption at rest is enabled" in container.server.log
            assert_probes_pass(container)
        (command,) = re.findall(r"kubectl exec .* -- /claimlock (.*)", "".join(code_blocks("kubernetes.md", "sh")))
        for without, finding in [({}, "none"), ({"CLAIMLOCK_CREDENTIAL_FILE": ""}, "not checked")]:
            doctor = claimlock(*command.split(), **containers[0].env | without)
            assert (doctor.returncode, f"uncertain claims: {finding}" in doctor.stdout) == (0, True), doctor.stdout

        # During the drain delay, a pod is unready but alive.
        containers[0].server.process.terminate()
        eventually("unreadiness", lambda: not containers[0].probe("readiness"))
        assert containers[0].probe("liveness")

    labels = pods[0]["metadata"]["labels"].items()
    selectors = [service["spec"]["selector"] for service in namespace.list("service")]
    selectors += [namespace.get("networkpolicy", "claimlock")["spec"]["podSelector"]["matchLabels"]]
    assert [bool(selector) and selector.items() <= labels for selector in selectors] == [True] * 3
    eventually("the budget to cover the pods", lambda: namespace.get("pdb", "claimlock")["status"]["expectedPods"] == 3)
    assert pods[0]["spec"]["containers"][0]["image"].endswith("-slim")
    assert namespace.list("pvc") == []


def test_urls_and_credentials_can_come_from_secrets(namespace, chart, tmp_path):
    credentials = tmp_path / "credentials.toml"
    token = claimlock("credential", "new", "--name=app", "--tenant=shop", "--role=claim", "--file", credentials).stdout
    with redis("--requirepass", "one") as redis_port, postgres("claimlock", "two") as postgres_port:
        namespace.kubectl(
            *("create", "secret", "generic", "all", f"--from-file={credentials}"),
            f"--from-literal=redis=redis://:one@127.0.0.1:{redis_port}",
            f"--from-literal=ledger=postgres://claimlock:two@127.0.0.1:{postgres_port}/claimlock",
        )
        secrets = [f"{store}.urlSecret.name=all,{store}.urlSecret.key={store}" for store in ["redis", "ledger"]]
        install(namespace, chart, *secrets, "auth.credentialsSecret.name=all", "drain.delaySeconds=0")
        with run_pod(namespace, namespace.pods(2)[0], tmp_path) as container:
            endpoint = {"CLAIMLOCK_ENDPOINT": f"http://{container.addresses[7420]}"}
            assert once("job", "done", CLAIMLOCK_CREDENTIAL=token.strip(), **endpoint) == "done"
            assert claimlock("claim", "job", "--operation=test", **endpoint).returncode == 77
            container.server.wait_for_log("ledger is available")


@pytest.mark.parametrize("source", ["values", "secret"])
def test_locks_are_taken_on_the_quorum(namespace, chart, certificates, tmp_path, source):
    with ExitStack() as stack:
        if source == "values":
            urls = [f"redis://127.0.0.1:{stack.enter_context(redis())}" for _ in range(3)]
            settings = [f"lockQuorum.urls={{{','.join(urls)}}}"]
        else:
            ports = [stack.enter_context(redis("--requirepass", "one", certificates=certificates)) for _ in range(3)]
            urls = "".join(f"rediss://:one@127.0.0.1:{port}\n" for port in ports)
            files = [f"--from-file={certificates / name}" for name in ["ca.crt", "tls.crt", "tls.key"]]
            namespace.kubectl("create", "secret", "generic", "quorum", f"--from-literal=urls={urls}", *files)
            secrets = ["lockQuorum.urlSecret", "redis.caSecret", "redis.clientCertSecret"]
            settings = [f"{secret}.name=quorum" for secret in secrets]
        install(namespace, chart, *settings, "lockQuorum.maxLease=5s")
        container = stack.enter_context(run_pod(namespace, namespace.pods(1)[0], tmp_path))
        container.server.wait_for_log("(?s)(lock quorum member is voting.*){3}")
        endpoint = f"--endpoint=http://{container.addresses[7420]}"
        assert claimlock("acquire", "report", "--lease=5s", endpoint).returncode == 0
        assert claimlock("acquire", "other", "--lease=6s", endpoint).returncode != 0
        assert_probes_pass(container)


def test_config_reaches_the_server_with_large_numbers_intact(namespace, chart, tmp_path):
    tenants = {"a.b": {"max-response-body": 2000000, "max-lease": "1m"}, "empty": {}}
    install(namespace, chart, values=json.dumps({"config": {"max-response-body": 2097152, "tenants": tenants}}))
    with run_pod(namespace, namespace.pods(1)[0], tmp_path) as container:
        acquire = ["acquire", "report", "--lease=2m", f"--endpoint=http://{container.addresses[7420]}"]
        assert claimlock(*acquire, "--tenant=a.b").returncode != 0
        assert claimlock(*acquire, "--tenant=other").returncode == 0
    effective = claimlock("config", "--config", tmp_path / "etc/claimlock/claimlock.toml").stdout
    for setting in ["max-response-body = 2097152 ", 'strict = "true"', 'max-connection-age = "10m"']:
        assert setting in effective


def test_only_a_config_change_restarts_pods(namespace, chart):
    def template_after(*settings):
        install(namespace, chart, "auth.serviceAccounts.enabled=true", *settings)
        return namespace.get("deployment", "claimlock")["spec"]["template"]

    before = template_after()
    assert template_after("auth.serviceAccounts.audience=other") == before
    assert template_after("config.max-wait=1m") != before


def test_old_pods_keep_their_rules_when_service_accounts_are_disabled(namespace, chart):
    install(namespace, chart, "auth.serviceAccounts.enabled=true")
    rules = namespace.get("configmap", "claimlock")["data"]
    install(namespace, chart, "auth.serviceAccounts.enabled=false")
    assert namespace.get("configmap", "claimlock")["data"] == rules


def test_a_public_issuer_is_not_sent_the_api_token(namespace, chart):
    install(namespace, chart, "auth.serviceAccounts.enabled=true", "auth.serviceAccounts.jwksUrl=https://127.0.0.1:1/k")
    assert "jwks-token-file" not in namespace.get("configmap", "claimlock")["data"]["credentials.toml"]
    assert namespace.pods(1)[0]["spec"]["automountServiceAccountToken"] is False


@pytest.mark.parametrize(
    ("before", "after"),
    [([REDIS], [REDIS, LEDGER]), ([REDIS, LEDGER], [REDIS]), ([], [REDIS]), ([REDIS], [REDIS, QUORUM])],
)
def test_the_store_cannot_change_in_a_rolling_update(namespace, chart, before, after):
    install(namespace, chart, *before)
    refused = try_install(namespace, chart, *after)
    assert refused.returncode != 0
    # Tools that apply rendered manifests are stopped by the API server.
    manifests = namespace.helm("template", "claimlock", chart, "--set", ",".join(["insecure=true", *after])).stdout
    with pytest.raises(AssertionError, match="field is immutable"):
        namespace.kubectl("apply", "--dry-run=server", "--filename=-", input=manifests)

    namespace.cluster.kubectl(*re.search(r"first run: kubectl (.*)", refused.stderr)[1].split())
    assert namespace.list("pod") == []
    install(namespace, chart, *after)
    namespace.pods(2)
    assert "field is immutable" in namespace.helm("rollback", "claimlock", "1").stderr


@pytest.mark.parametrize(
    ("store", "first", "same", "others"),
    [
        ("redis", "redis://:pw1@a", "rediss://u:pw2@A:6379/0?replica_acks=1", ["redis://b", "redis://a/1"]),
        ("redis", "redis+sentinel://a,b/m", "redis+sentinel://c,b,a/m", ["redis+sentinel://a,b/n"]),
        ("ledger", "postgres://u:pw1@a/d", "host=a user=d password='pw2 host=b'", ["postgres://a/e", "host=b user=d"]),
        ("lockQuorum", "redis://a,redis://b", "redis://:pw1@b\nredis://a\n", ["redis://a,redis://c"]),
    ],
)
def test_urls_in_secrets_are_compared(namespace, chart, store, first, same, others):
    def upgrade(name, url):
        namespace.kubectl("delete", "secret", name, "--ignore-not-found")
        namespace.kubectl("create", "secret", "generic", name, f"--from-literal=url={url}")
        secret = f"{store}.urlSecret.name={name},{store}.urlSecret.key=url"
        return try_install(namespace, chart, "redis.url=" if store == "redis" else REDIS, secret)

    assert [upgrade("one", first).stderr, upgrade("two", same).stderr] == ["", ""]
    assert not re.search("pw[12]", json.dumps(namespace.get("deployment", "claimlock")))
    assert all(f"of {store}" in upgrade(name, url).stderr for name in ["one", "two"] for url in others)
    mistyped = try_install(namespace, chart, "--reuse-values", f"{store}.urlSecret.name=typo")
    assert "Secret typo is missing" in mistyped.stderr


def test_a_new_address_needs_all_pods_stopped(namespace, chart, released):
    install(namespace, released, REDIS, "ledger.url=postgres://a", QUORUM)
    for change in [f"{REDIS}/1", QUORUM.replace(":3", ":4"), "extraEnv[0].name=PGDATABASE,extraEnv[0].value=b"]:
        assert "first run" in try_install(namespace, chart, "--reuse-values", change).stderr
    namespace.pods(2)
    namespace.kubectl("delete", "deployment", "claimlock", "--cascade=orphan")
    refused = try_install(namespace, chart, "--reuse-values", f"{REDIS}/1")
    namespace.cluster.kubectl(*re.search(r"first run: kubectl (.*)", refused.stderr)[1].split())
    for change in [f"{REDIS}/1", "replicas=3"]:
        install(namespace, chart, "--reuse-values", change)
    assert "first run" in try_install(namespace, chart, "--reuse-values", f"{REDIS}/2").stderr
    assert "field is immutable" in namespace.helm("rollback", "claimlock", "1").stderr


@pytest.mark.parametrize("previous", ["chart", "released"])
def test_a_config_typo_spares_old_pods(namespace, chart, previous, request, tmp_path):
    old_chart = request.getfixturevalue(previous)
    with redis("--appendonly", "yes") as port:
        settings = f"redis.url=redis://127.0.0.1:{port},drain.delaySeconds=0"
        install(namespace, old_chart, settings, "auth.serviceAccounts.enabled=true")
        old, spec = namespace.pods(2)[0], namespace.get("deployment", "claimlock")["spec"]
        install(namespace, chart, settings, "config.max-wiat=1m")
        with run_pod(namespace, old, tmp_path) as container:
            assert_probes_pass(container)
    rollback = namespace.helm("rollback", "claimlock")
    assert (rollback.returncode, namespace.get("deployment", "claimlock")["spec"]) == (0, spec), rollback.stderr


@pytest.mark.parametrize(
    ("setting", "delay"), [(REDIS, 30), ("drain.graceSeconds=21", 14), ("drain.delaySeconds=0", 0)]
)
def test_a_stopping_pod_outlasts_the_dns_cache(namespace, chart, setting, delay):
    manifests = namespace.helm("template", chart, f"--set=insecure=true,{REDIS},{setting}").stdout
    assert re.search(rf"name: CLAIMLOCK_DRAIN_DELAY\s+value: {delay}s", manifests)


def placement(namespace):
    pod = namespace.get("deployment", "claimlock")["spec"]["template"]["spec"]
    return pod.get("topologySpreadConstraints"), pod.get("affinity")


def test_spreading_is_explicit_by_default(namespace, chart, released):
    # A release that was first installed before 0.7.0 can still have the default of that time among its values.
    soft = {"maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
    keys = ["kubernetes.io/hostname", "topology.kubernetes.io/zone"]
    carried = [soft | {"topologyKey": key} for key in keys]
    install(namespace, released, REDIS, values=json.dumps({"topologySpreadConstraints": carried}))
    for values in ["--reuse-values", REDIS]:
        install(namespace, chart, values)
        (nodes,), affinity = placement(namespace)
        (zones,) = affinity["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
        terms = [(term["topologyKey"], term["matchLabelKeys"]) for term in [nodes, zones["podAffinityTerm"]]]
        assert (terms, nodes.items() >= soft.items()) == ([(key, ["pod-template-hash"]) for key in keys], True)
    namespace.pods(3)


def test_own_spread_constraints_are_kept(namespace, chart, released):
    soft = {"topologyKey": "kubernetes.io/hostname", "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
    hard = soft | {"whenUnsatisfiable": "DoNotSchedule"}
    selective = soft | {"topologyKey": "rack", "labelSelector": {"matchLabels": {"team": "payments"}}}
    install(namespace, released, REDIS, values=json.dumps({"topologySpreadConstraints": [soft, hard, selective]}))
    expected = placement(namespace)
    assert [constraint.get("matchLabelKeys") for constraint in expected[0]] == [["pod-template-hash"], None, None]
    install(namespace, chart, "--reuse-values")
    assert placement(namespace) == expected
    # The API server admits the new revision's first pod.
    namespace.pods(3)


def test_doctor_with_a_separate_client_ca(namespace, chart, certificates, tmp_path):
    for name, directory in [("server", certificates), ("client", create_certificates(tmp_path))]:
        files = ",".join(f"{file}={directory / file}" for file in ["tls.crt", "tls.key", "ca.crt"])
        namespace.kubectl("create", "secret", "generic", name, f"--from-file={files}")
    cli = "cli.serverName=localhost,cli.caSecretName=server,cli.clientCertSecretName=client"
    install(namespace, chart, "tls.certSecret.name=server,tls.clientCaSecret.name=client", cli)
    (pod,) = namespace.pods(1)
    assert pod["spec"]["hostAliases"][0]["hostnames"] == ["localhost"]
    with run_pod(namespace, pod, tmp_path) as container:
        doctor = claimlock("doctor", **container.env)
        assert doctor.returncode == 0, doctor.stdout


@pytest.mark.parametrize(("mode", "server_side"), [("enabled", "true"), ("external", "false")])
def test_upgrades_keep_the_autoscaled_count(namespace, chart, released, mode, server_side):
    scaling = f"--set={REDIS},autoscaling.{mode}=true,replicas=1"
    assert "\n  replicas:" not in run(
        "helm", "template", chart, scaling, "--set=insecure=true", env=namespace.cluster.env
    )
    install(namespace, released, REDIS, "replicas=3", f"--server-side={server_side}")
    for count, scaled in [(3, 3), (3, 5), (5, 4), (4, 4)]:
        install(namespace, chart, "--reuse-values", scaling)
        assert namespace.get("deployment", "claimlock")["spec"]["replicas"] == count
        namespace.kubectl("scale", "deployment", "claimlock", f"--replicas={scaled}")
    assert (len(namespace.list("pdb")), len(namespace.list("hpa"))) == (1, mode == "enabled")
    install(namespace, chart, REDIS, f"--force-conflicts={server_side}")
    assert namespace.get("deployment", "claimlock")["spec"]["replicas"] == 2


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        (["autoscaling.external=true"], "redis.url"),
        ([REDIS, "autoscaling.enabled=true,autoscaling.minReplicas=11"], "autoscaling.maxReplicas"),
        ([REDIS, "autoscaling.enabled=true,resources=null"], "resources.requests.cpu"),
        (["replicas=2"], "redis.url"),
        (["replicas=2", LEDGER], "redis.url"),
        (["replicaCount=2"], "replicaCount"),
        (["replicas=two"], "replicas"),
        (["redis.password=secret"], "password"),
        (["redis.url=redis://:secret@host"], "redis.passwordSecret"),
        (["redis.url=redis+sentinel://user:secret@a:1\\,b:2/name"], "redis.passwordSecret"),
        (["ledger.url=host=db password=secret"], "ledger.passwordSecret"),
        (["ledger.url=postgres://db/claimlock?password=secret"], "ledger.passwordSecret"),
        ([REDIS, "redis.urlSecret.name=url"], "only one"),
        (["redis.passwordSecret.name=password"], "redis.url"),
        (["ledger.caSecret.name=ca"], "ledger.url"),
        (["lockQuorum.urls={redis://a,redis://b}"], "3, 5 or 7"),
        (["lockQuorum.urls={redis://a,redis://:secret@b,redis://c}"], "lockQuorum.urlSecret"),
        ([QUORUM, "lockQuorum.urlSecret.name=urls"], "only one"),
        ([QUORUM, "redis.passwordSecret.name=password"], "redis.url"),
        (["lockQuorum.maxLease=30s"], "lockQuorum.urls"),
        (["config.lock-quorum-url-file=/urls"], "lockQuorum.urlSecret"),
        (["tls.clientCaSecret.name=ca"], "tls.certSecret"),
        (["auth.credentialsSecret.name=file", "auth.serviceAccounts.enabled=true"], "only one"),
        (["cli.tokenSecretName=token"], "auth.credentialsSecret"),
        (["drain.delaySeconds=45"], "drain.graceSeconds"),
        (["config.ledger-url=postgres://db"], "ledger.url"),
        (["extraEnv[0].name=CLAIMLOCK_LEDGER_URL"], "ledger.url"),
        (["networkPolicy.enabled=true", "metrics.serviceMonitor.enabled=true"], "networkPolicy.monitoring"),
    ],
    ids=str,
)
def test_invalid_values_are_refused(namespace, chart, settings, named):
    result = try_install(namespace, chart, *settings)
    assert result.returncode != 0
    assert named in result.stderr


def variable(name, value):
    return {"extraEnv": [{"name": name, "value": value}]}


@pytest.mark.parametrize(
    ("values", "safe"),
    [
        ({"config": {"steps-database-url": "postgres://u:SECRET@a:1/d"}}, ("u:SECRET", "u")),
        ({"config": {"steps-database-url": "a=postgres://u@a:1/d,b=postgres://u@x:SECRET@b/d"}}, (":SECRET", "")),
        ({"config": {"steps-database-url": "postgres://u:ab/SECRET@a/d"}}, (":ab/SECRET", "")),
        ({"config": {"steps-database-url": "postgres://a/d?user=u@x&password=SECRET"}}, ("password", "passfile")),
        ({"config": {"credential": "SECRET"}}, ("credential", "record-data-loss")),
        ({"redis": {"url": "redis+sentinel://a/m?sentinel_password=SECRET"}}, ("password", "password_file")),
        ({"ledger": {"url": "host=a sslpassword = SECRET"}}, ("sslpassword", "user")),
        ({"auth": {"serviceAccounts": {"jwksUrl": "https://u:SECRET@a/keys"}}}, ("u:SECRET@", "")),
        (variable("CLAIMLOCK_STEPS_DATABASE_URL", "postgres://u:SECRET@a/d"), ("SECRET", "$(FROM_SECRET)")),
        (variable("PGPASSWORD", "SECRET"), ('"value": "SECRET"', '"valueFrom": {"secretKeyRef": {}}')),
        (variable("CLAIMLOCK_CREDENTIAL", "SECRET"), ("CREDENTIAL", "CREDENTIAL_FILE")),
        (variable("OTEL_EXPORTER_OTLP_TRACES_HEADERS", "api-key=SECRET"), ("SECRET", "$(FROM_SECRET)")),
        (variable("OTEL_EXPORTER_OTLP_ENDPOINT", "https://u:SECRET@a:4318"), ("u:SECRET@", "")),
    ],
    ids=str,
)
def test_no_value_can_hold_a_password(namespace, chart, values, safe):
    render = ["template", chart, "--set=insecure=true", "--values=-"]
    refused = namespace.helm(*render, input=json.dumps(values)).stderr
    assert ("must not contain a password" in refused, "SECRET" in refused) == (True, False), refused
    assert namespace.helm(*render, input=json.dumps(values).replace(*safe)).stderr == ""


def test_the_namespace_rejects_pods_that_violate_pod_security(namespace, chart):
    install(namespace, chart, "securityContext.allowPrivilegeEscalation=true")
    with pytest.raises(AssertionError, match="PodSecurity"):
        namespace.pods(1)


def test_it_works_as_a_subchart(namespace, chart, tmp_path):
    (tmp_path / "charts").mkdir()
    shutil.copy(chart, tmp_path / "charts")
    dependency = {"name": "claimlock", "version": "*", "condition": "claimlock.enabled"}
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
    # The longest name that Helm allows.
    values = "--set=claimlock.enabled=true,claimlock.insecure=true,global.region=eu"
    result = namespace.helm("install", "x" * 53, tmp_path, values)
    assert result.returncode == 0, result.stderr
    namespace.pods(1)


@pytest.mark.parametrize("job", ["claimlock", "payments"])
def test_monitoring_uses_one_job_label(namespace, chart, job, tmp_path):
    enabled = [f"metrics.{part}.enabled=true" for part in ["serviceMonitor", "alerts", "dashboard"]]
    install(namespace, chart, f"metrics.job={job}", *enabled)
    monitor = namespace.get("servicemonitor", "claimlock")["spec"]
    (endpoint,) = monitor["endpoints"]
    assert endpoint["relabelings"] == [{"action": "replace", "targetLabel": "job", "replacement": job}]
    selector = ",".join(f"{name}={value}" for name, value in monitor["selector"]["matchLabels"].items())
    ports = [port for service in namespace.list("service", "--selector", selector) for port in service["spec"]["ports"]]
    assert [port["port"] for port in ports if port["name"] == endpoint["port"]] == [7421]

    (tmp_path / "alerts.yaml").write_text(json.dumps(namespace.get("prometheusrule", "claimlock")["spec"]))
    cases = (ROOT / "deploy/observability/alerts_test.yaml").read_text()
    (tmp_path / "test.yaml").write_text(re.sub(r'(job="|job: )claimlock', rf"\g<1>{job}", cases))
    run("promtool", "test", "rules", tmp_path / "test.yaml")

    (dashboard,) = namespace.get("configmap", "claimlock-dashboard")["data"].values()
    original = (ROOT / "deploy/observability/dashboard.json").read_text()
    expected = json.loads(original.replace(r"job=\"claimlock", rf"job=\"{job}"))
    assert json.loads(dashboard)["panels"] == expected["panels"]
    assert (json.loads(dashboard)["uid"] == expected["uid"]) == (job == "claimlock")


def test_a_network_policy_without_peers_allows_nothing(namespace, chart):
    install(namespace, chart, values="networkPolicy: {enabled: true}")
    (rule,) = namespace.get("networkpolicy", "claimlock")["spec"]["ingress"]
    assert rule == {"from": [{"podSelector": {}}], "ports": [{"port": 7420, "protocol": "TCP"}]}
    install(namespace, chart, values="networkPolicy: {enabled: true, clients: []}")
    assert "ingress" not in namespace.get("networkpolicy", "claimlock")["spec"]


def test_the_documented_cronjob_is_admitted_and_runs_once(namespace, chart, tmp_path):
    install(namespace, chart)
    (server,) = namespace.pods(1)
    (cronjob,) = code_blocks("guides/scheduled-jobs.md", "yaml")
    # Suspended, so that the schedule cannot add a job during the test.
    namespace.kubectl("create", "--filename=-", input=cronjob.replace("\nspec:\n", "\nspec:\n  suspend: true\n"))
    namespace.kubectl("create", "job", "report-1", "--from=cronjob/report")
    (pod,) = [pod for pod in namespace.pods(2) if pod["metadata"]["name"].startswith("report-1")]
    (job,) = pod["spec"]["containers"]
    endpoint, name = job["env"]
    assert endpoint["value"] == f"http://claimlock:{namespace.get('service', 'claimlock')['spec']['ports'][0]['port']}"
    label = re.fullmatch(r"metadata.labels\['(.*)'\]", name["valueFrom"]["fieldRef"]["fieldPath"])[1]
    command = [word.replace(f"$({name['name']})", pod["metadata"]["labels"][label]) for word in job["command"]]
    assert command[:3] == ["claimlock", "once", "report-1"]

    script = f"echo ran >> {tmp_path}/runs; until [ -e {tmp_path}/finish ]; do sleep 0.1; done"
    (tmp_path / "make-report").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "make-report").chmod(0o755)
    with run_pod(namespace, server, tmp_path) as container:
        env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", endpoint["name"]: f"http://{container.addresses[7420]}"}
        with daemon(os.environ["CLAIMLOCK_BIN"], *command[1:], env=env) as first:
            first.wait_for("the first run", (tmp_path / "runs").exists)
            # The control: without the wait, a duplicate pod fails.
            assert claimlock(*(word.replace("3h", "0s") for word in command[1:]), **env).returncode == 75
            with daemon(os.environ["CLAIMLOCK_BIN"], *command[1:], env=env) as duplicate:
                metrics = f"http://{container.addresses[7421]}/metrics"
                duplicate.wait_for("its wait", lambda: b"\nclaimlock_waiters 1\n" in urlopen(metrics).read())
                (tmp_path / "finish").touch()
                assert [pod.process.wait(30) for pod in [first, duplicate]] == [0, 0]
        assert claimlock(*command[1:], **env).returncode == 0
    assert (tmp_path / "runs").read_text() == "ran\n"
