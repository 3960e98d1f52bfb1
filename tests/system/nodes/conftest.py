"""Fixtures for the cluster of cluster.sh, which must be the parent of this process."""

import os
from pathlib import Path

import pytest
from deploy.cluster import Cluster
from release import NODES
from support import daemon, run


@pytest.fixture(scope="session")
def cluster():
    return Cluster(Path(os.environ["LAB"]), "https://10.77.0.1:6443")


@pytest.fixture
def namespace(cluster):
    namespace = cluster.namespace()
    yield namespace
    for node in NODES:
        run("ip", "link", "set", node, "up")
    # pytest shows this if the test failed.
    print(namespace.kubectl("get", "pods,events", "--output=wide"))
    cluster.kubectl("uncordon", *NODES)
    namespace.kubectl("delete", "deployments,cronjobs,jobs,pods", "--all", "--now", "--cascade=foreground")


@pytest.fixture
def redis_url(tmp_path):
    """A Redis on neither node, so that it survives their faults."""
    options = ["--bind", "10.77.0.1", "--protected-mode", "no", "--appendonly", "yes"]
    with daemon("redis-server", *options, cwd=tmp_path) as server:
        server.wait_for_log("Ready to accept connections")
        yield "redis://10.77.0.1:6379"


def pytest_terminal_summary(terminalreporter):
    """Prints the pauses that test_faults.py recorded."""
    reports = [report for outcome in ["passed", "failed"] for report in terminalreporter.getreports(outcome)]
    columns = dict(column for report in reports for column in report.user_properties)
    if columns:
        terminalreporter.section("longest pause, in seconds")
        terminalreporter.line(" " * 32 + "".join(f"{fault:>16}" for fault in columns))
        for client in next(iter(columns.values())):
            terminalreporter.line(f"{client:32}" + "".join(f"{pauses[client]:16.1f}" for pauses in columns.values()))
