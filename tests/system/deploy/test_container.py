"""The embedded store as a container runs it: in a memory cgroup, and on a volume that belongs to root."""

import json
import os
import re
import secrets
import shutil
import signal
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from support import Daemon, attempt, daemon, eventually, run, wait_until_ready

USER = 65532
SERVE = ["serve", "--grpc-addr=127.0.0.1:0", "--http-addr=127.0.0.1:0", "--store-timeout=10s"]
RESULT = secrets.token_hex(100_000)
RESULTS = 1150


@dataclass
class Server:
    daemon: Daemon
    grpc: str
    http: str

    def call(self, method: str, key: str, **fields: Any) -> Any:
        """Returns the outcome or the error."""
        url = f"http://{self.grpc}/claimlock.v1.CoordinationService/{method}"
        body = json.dumps({"key": key, "claimToken": f"{key:x<32}"} | fields).encode()
        try:
            return json.load(urlopen(Request(url, body, {"Content-Type": "application/json"}), timeout=60))
        except HTTPError as error:
            return json.load(error)

    def claim(self, key: str) -> Any:
        return self.call("Claim", key, lease="600s")

    def complete(self, key: str, result: str = RESULT) -> Any:
        return self.call("Complete", key, response={"status": 200, "bodyText": result})

    def store(self, key: str) -> Any:
        outcome = self.claim(key)
        return self.complete(key) if "claimed" in outcome else outcome

    def replays(self, key: str) -> bool:
        return len(self.call("Claim", key, claimToken="y" * 32)["replay"]["response"]["body"]) > len(RESULT)

    def metrics(self) -> str:
        return urlopen(f"http://{self.http}/metrics").read().decode()


@dataclass
class Cgroup:
    path: Path
    limit_file: str
    events_file: str

    def limit(self, mebibytes: int) -> None:
        (self.path / self.limit_file).write_text(str(mebibytes << 20))

    def oom_kills(self) -> int:
        return int(re.findall(r"oom_kill (\d+)", (self.path / self.events_file).read_text())[0])

    def command(self, data: Path, *flags: str) -> list[str | Path]:
        enter = f'echo $$ > {self.path}/cgroup.procs && exec "$@"'
        return ["sh", "-c", enter, "sh", os.environ["CLAIMLOCK_BIN"], *SERVE, "--data-dir", data, *flags]

    @contextmanager
    def serve(self, data: Path, *flags: str) -> Iterator[Server]:
        with daemon(*self.command(data, *flags)) as server:
            yield Server(server, *wait_until_ready(server))


@pytest.fixture
def cgroup() -> Iterator[Cgroup]:
    """A memory cgroup of 256 MiB without swap, below this process's own."""
    groups, name = Path("/proc/self/cgroup").read_text(), f"claimlock-{secrets.token_hex(4)}"
    if v1 := re.search(r":memory:(.*)", groups):
        group = Cgroup(Path(f"/sys/fs/cgroup/memory{v1[1]}", name), "memory.limit_in_bytes", "memory.oom_control")
    else:
        group = Cgroup(Path(f"/sys/fs/cgroup{groups.split('0::')[1].strip()}", name), "memory.max", "memory.events")
    try:
        group.path.mkdir()
    except OSError as error:
        pytest.skip(f"this user cannot create a cgroup: {error}")
    try:
        if not (group.path / group.limit_file).exists():
            pytest.skip(f"{group.path.parent} does not delegate the memory controller")
        for swap in [*group.path.glob("memory.swappiness"), *group.path.glob("memory.swap.max")]:
            swap.write_text("0")
        group.limit(256)
        yield group
    finally:
        # The store outlives a server that failed.
        for pid in (group.path / "cgroup.procs").read_text().split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        eventually("the cgroup's removal", lambda: attempt("rmdir", group.path).returncode == 0)


def rewrite_aof(data: Path) -> None:
    def redis(*command: str) -> str:
        return run("redis-cli", "-s", data / "redis.sock", *command)

    def wait() -> None:
        eventually("the end of the rewrite", lambda: "aof_rewrite_in_progress:0" in redis("INFO"))

    wait()
    assert "started" in redis("BGREWRITEAOF")
    wait()
    assert "aof_last_bgrewrite_status:ok" in redis("INFO")


def test_a_full_store_refuses_new_work_and_finishes_the_rest(cgroup: Cgroup, tmp_path: Path) -> None:
    running, keys = [f"running-{n}" for n in range(80)], [f"key-{n}" for n in range(RESULTS)]
    with cgroup.serve(tmp_path) as server, ThreadPoolExecutor(16) as pool:
        assert all("claimed" in server.claim(key) for key in running)
        outcomes = dict(zip(keys, pool.map(server.store, keys), strict=True))
        stored = [key for key in keys if "completed" in outcomes[key]]
        refused = [key for key in keys if "store is full" in outcomes[key].get("message", "")]
        assert (len(stored) > 150, len(stored) + len(refused)) == (True, RESULTS)
        eventually("the alert's metric", lambda: re.search(r"(?m)^claimlock_store_full\S* 1$", server.metrics()))

        assert all("renewed" in server.call("RenewClaim", key, lease="600s") for key in running)
        completions = pool.map(server.complete, running)
        rewrite_aof(tmp_path)
        assert all("completed" in outcome for outcome in completions)
        assert all(pool.map(server.replays, stored + running))

    # The data exceeds the limit that a smaller container gives the store, and is still loaded whole.
    for mebibytes, next_claim in [(192, "store is full"), (1024, "claimed")]:
        cgroup.limit(mebibytes)
        with cgroup.serve(tmp_path) as server:
            assert all(map(server.replays, stored + running))
            assert next_claim in str(server.claim("next"))
    assert cgroup.oom_kills() == 0

    cgroup.limit(64)
    with daemon(*cgroup.command(tmp_path)) as too_small:
        eventually("the report of the kill", lambda: "OOM-killed" in too_small.log)


def test_results_that_do_not_fit_are_dropped(cgroup: Cgroup, tmp_path: Path) -> None:
    keys = [f"key-{n}" for n in range(150)]
    cgroup.limit(128)
    with cgroup.serve(tmp_path) as server, ThreadPoolExecutor(16) as pool:
        assert all("claimed" in server.claim(key) for key in keys)
        assert all("completed" in outcome for outcome in pool.map(lambda key: server.complete(key, RESULT * 5), keys))
        replays = [server.call("Claim", key, claimToken="y" * 32)["replay"] for key in keys]
        assert 5 < sum("response" in replay for replay in replays) < 30
        assert "without its response" in server.daemon.log
    assert cgroup.oom_kills() == 0


def test_an_unlimited_store_is_oom_killed(cgroup: Cgroup, tmp_path: Path) -> None:
    """The control."""
    with cgroup.serve(tmp_path, "--embedded-max-memory=0") as server:
        assert all("completed" in server.store(f"key-{n}") for n in range(RESULTS // 2))
        # The rest comes in one step. Near the limit, the kernel can evict code pages for minutes before it kills.
        attempt("redis-cli", "-s", tmp_path / "redis.sock", "SETRANGE", "rest", str(RESULTS * len(RESULT)), "x")
        server.daemon.wait_for_log("OOM-killed")
    assert cgroup.oom_kills() > 0


@pytest.fixture
def volume() -> Iterator[Path]:
    """A directory with a pod's fsGroup, next to a copy of the binary that the pod's user can run."""
    if os.geteuid() != 0:
        pytest.skip("only root can run the server as another user")
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        root.chmod(0o755)
        shutil.copy(os.environ["CLAIMLOCK_BIN"], root / "claimlock")
        (root / "data").mkdir()
        os.chown(root / "data", 0, USER)
        yield root / "data"


@pytest.mark.parametrize(
    ("owner", "mode", "in_pod", "backup_owner", "warns"),
    [
        (0, 0o2775, False, USER, False),
        (0, 0o777, True, USER, False),
        (0, 0o777, False, USER, True),
        (0, 0o2775, True, 0, True),
        (USER, 0o755, True, USER, False),
        (USER, 0o700, False, 0, False),
    ],
    ids=["fsGroup", "host path", "shared directory", "root's backup", "own open directory", "image"],
)
def test_only_exposed_data_is_reported(
    volume: Path, owner: int, mode: int, in_pod: bool, backup_owner: int, warns: bool
) -> None:
    os.chown(volume, owner, USER)
    volume.chmod(mode)
    copy = volume / "damaged-1.aof"
    copy.touch()
    copy.chmod(0o644)
    os.chown(copy, backup_owner, USER)
    env = {"PATH": os.environ["PATH"]} | ({"KUBERNETES_SERVICE_HOST": "127.0.0.1"} if in_pod else {})
    user = {"user": USER, "group": USER, "extra_groups": [], "umask": 0o022, "env": env, "cwd": "/"}
    binary = volume.parent / "claimlock"
    with daemon(binary, *SERVE, "--data-dir", volume, **user) as process:
        assert "completed" in Server(process, *wait_until_ready(process)).store("key")
        rewrite_aof(volume)
        assert ("WARN" in process.log) == warns, process.log
    assert ("other users can read" in attempt(binary, "doctor", "--data-dir", volume, **user).stdout) == warns

    if not warns:
        files = list(volume.rglob("*.aof*"))
        assert len(files) >= 4
        assert all(attempt("cat", file, user=USER - 1, group=USER - 1, extra_groups=[]).returncode for file in files)
        # The rewrite creates this file in the volume's root.
        assert owner == USER or [file.stat().st_mode & 0o007 for file in volume.rglob("*.rdb")] == [0]
