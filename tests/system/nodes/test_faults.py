"""Every stub example and client library holds a lock and makes claims while each of two pods fails in turn."""

import itertools
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from holders import LEASE, LIBRARIES, WITHOUT_OPTIONS, Contender, LibraryHolder, StubHolder
from release import NODES, container, install, is_ready, placement, ready_pods, roll
from stubs import LANGUAGES
from support import eventually, run


def rolling_update(namespace, pods):
    roll(namespace)


def drain(namespace, pods):
    node = pods[0]["spec"]["nodeName"]
    namespace.kubectl("drain", node, "--timeout=3m")
    namespace.kubectl("uncordon", node)


def signal_until_restart(namespace, pod, signal):
    task = container(pod)["containerID"].removeprefix("containerd://")
    run("on", pod["spec"]["nodeName"], "ctr", "--namespace=k8s.io", "tasks", "kill", "--signal", signal, task)
    restarted = f"--for=jsonpath={{.status.containerStatuses[0].restartCount}}={container(pod)['restartCount'] + 1}"
    namespace.kubectl("wait", "pod", pod["metadata"]["name"], restarted, "--timeout=3m")


def kill(namespace, pods):
    signal_until_restart(namespace, pods[0], "KILL")


def frozen_pod(namespace, pods):
    signal_until_restart(namespace, pods[0], "STOP")


def failed_node(namespace, pods):
    """Cuts the node off until Kubernetes notices, which takes longer than a lease."""
    node, name = pods[0]["spec"]["nodeName"], pods[0]["metadata"]["name"]
    run("ip", "link", "set", node, "down")
    namespace.kubectl("wait", "pod", name, "--for=condition=Ready=false", "--timeout=3m")
    run("ip", "link", "set", node, "up")
    eventually("the node's return", lambda: is_ready(namespace.get("node", node)))


# The longest pause allowed to a stub, in seconds.
BOUNDS = {rolling_update: 2, drain: 2, kill: 15, frozen_pod: 15, failed_node: 15}


def connected_processes(node):
    """The processes that have a connection to a pod on this node. The Service hides the pod from their own side."""
    sockets = ["ss", "--no-header", "--tcp", "--numeric", "--processes", "state", "established"]
    ports = re.findall(
        r"10\.77\.0\.1\]?:(\d+)", run("on", node, "ip", "-all", "netns", "exec", *sockets, "sport = 7420")
    )
    owners = re.findall(r"10\.77\.0\.1\]?:(\d+) .*pid=(\d+)", run(*sockets, "dport = 7420"))
    return {int(pid) for port, pid in owners if port in ports}


def start_stubs(namespace):
    headless = f"dns:///claimlock-headless.{namespace.name}.svc.cluster.local:7420"
    targets = {"service": f"claimlock.{namespace.name}.svc:7420", "headless": headless}
    for language, target, renewal in itertools.product(LANGUAGES, targets, ["unary", "stream"]):
        name = f"stub-{language}-{target}-{renewal}"
        yield StubHolder(name, language, targets[target], keep_alive=renewal == "stream")


def start_libraries(namespace, endpoint):
    endpoints = {"notes": endpoint, "headless": f"http://claimlock-headless.{namespace.name}.svc:7420"}
    for language, address in itertools.product(LIBRARIES, endpoints):
        yield LibraryHolder(f"library-{language}-{address}", language, endpoints[address])


@pytest.fixture
def start():
    """Closes the clients that it is given when the test ends."""
    with ExitStack() as stack:
        yield lambda client: stack.enter_context(closing(client))


@pytest.mark.parametrize("fault", BOUNDS)
def test_locks_survive(namespace, redis_url, start, record_property, fault):
    endpoint = install(namespace, f"--set=redis.url={redis_url}")
    assert placement(namespace) == NODES
    stubs = [start(stub) for stub in start_stubs(namespace)]
    libraries = [start(library) for library in start_libraries(namespace, endpoint)]
    holders, controls = stubs + libraries, []
    # The other faults close the connection, which a default channel notices too.
    if fault in (frozen_pod, failed_node):
        target = f"claimlock.{namespace.name}.svc:7420"
        controls.append(start(StubHolder("control", "python", target, keep_alive=False, command=WITHOUT_OPTIONS)))
    everyone = holders + controls
    eventually("every client's first page", lambda: all(each.pages or each.failures for each in everyone))
    assert {each.name: each.failures for each in everyone if each.failures} == {}
    contender = start(Contender(endpoint, everyone))

    began, affected = time.monotonic(), set()
    for node in NODES:
        pods = [pod for pod in ready_pods(namespace) if pod["spec"]["nodeName"] == node]
        affected.update(*map(connected_processes, NODES if fault is rolling_update else [node]))
        fault(namespace, pods)
    # A lock that is no longer renewed expires within one lease.
    time.sleep(LEASE)
    pauses = {each.name: each.longest_pause(began) for each in holders}
    record_property(fault.__name__, pauses)

    assert {each.name: each.failures for each in holders if each.failures} == {}
    assert [each.name for each in everyone if each.pid not in affected] == []
    assert list(contender.fencing_tokens) == [each.name for each in controls]
    assert all(each.longest_pause(began) > LEASE for each in controls)

    # Once a lock is free, the contender does get it, with a higher fencing token.
    assert {each.release() for each in libraries} == {"released"}
    for stub in stubs:
        stub.close()
    eventually("the handover of every lock", lambda: len(contender.fencing_tokens) == len(everyone))
    assert all(contender.fencing_tokens[each.name] > each.fencing_token > 0 for each in everyone)

    # No page ran twice, and none can run again. A stub may have been stopped during its last one.
    for each in holders:
        pages = [page for page, _ in each.pages]
        assert pages == list(range(1, len(pages) + 1)), each.name
        with ThreadPoolExecutor(8) as pool:
            assert set(pool.map(contender.claim, map(each.key, pages[:-1]))) == {"replay"}, each.name
    assert contender.keys_granted == []
    assert [each.name for each in stubs if pauses[each.name] > BOUNDS[fault]] == []
    assert [each.name for each in libraries if pauses[each.name] > LEASE] == []
