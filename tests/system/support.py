"""What the system suites share: commands, background processes, ports, waits and the manual's examples."""

import os
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness import free_port, until

ROOT = Path(__file__).parents[2]


def attempt(*argv: str | Path, input: str = "", **options: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(argv, input=input, capture_output=True, text=True, **options)


def run(*argv: str | Path, **options: Any) -> str:
    """Runs a command that must succeed, and returns its standard output."""
    result = attempt(*argv, **options)
    assert result.returncode == 0, f"{argv}:\n{result.stdout}\n{result.stderr}"
    return result.stdout


def eventually[T](what: str, check: Callable[[], T]) -> T:
    return until(check, what=what, within=120)


def code_blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", (ROOT / "docs" / page).read_text(), re.MULTILINE | re.DOTALL)


class Daemon:
    """A background process whose output is kept in a file."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process, self._log = process, log

    @property
    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def wait_for[T](self, what: str, check: Callable[[], T]) -> T:
        def while_running() -> T:
            assert self.process.poll() is None, f"exited before {what}:\n{self.log[-4000:]}"
            return check()

        return eventually(what, while_running)

    def wait_for_log(self, pattern: str) -> re.Match[str]:
        return self.wait_for(f"logging {pattern!r}", lambda: re.search(pattern, self.log))


@contextmanager
def daemon(*argv: str | Path, **options: Any) -> Iterator[Daemon]:
    with tempfile.NamedTemporaryFile("ab") as log:
        process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)
        running = Daemon(process, Path(log.name))
        try:
            yield running
        finally:
            process.terminate()
            try:
                process.wait(30)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            # pytest shows this if the test failed.
            print(f"--- {argv[0]}\n{running.log[-2000:]}")


@contextmanager
def redis(*options: str | Path, certificates: Path | None = None) -> Iterator[int]:
    """Yields the port. With certificates, it requires mutual TLS."""
    port = free_port()
    listen = ["--port", str(port)]
    if certificates:
        listen = ["--port", "0", "--tls-port", str(port), "--tls-ca-cert-file", certificates / "ca.crt"]
        listen += ["--tls-cert-file", certificates / "tls.crt", "--tls-key-file", certificates / "tls.key"]
    with (
        tempfile.TemporaryDirectory() as directory,
        daemon("redis-server", "--bind", "127.0.0.1", *listen, *options, cwd=directory) as server,
    ):
        server.wait_for_log("Ready to accept connections")
        yield port


def claimlock(*arguments: str | Path, **environment: str) -> subprocess.CompletedProcess[str]:
    """Runs the CLI with only these variables."""
    return attempt(os.environ["CLAIMLOCK_BIN"], *arguments, env={"PATH": os.environ["PATH"], **environment})


def wait_until_ready(server: Daemon) -> tuple[str, str]:
    """Returns the gRPC and HTTP addresses of `claimlock serve`."""
    grpc, http = server.wait_for_log(r"gRPC on (\S+) and HTTP on ([\d.:]+)").groups()
    server.wait_for("readiness", lambda: claimlock("health", "--over-http", "--http-addr", http).returncode == 0)
    return grpc, http


def once(key: str, output: str, **environment: str) -> str:
    """Prints ``output`` in a job that runs once per key, and returns the new or replayed output."""
    result = claimlock("once", key, "--", "sh", "-c", "printf $OUTPUT", OUTPUT=output, **environment)
    assert result.returncode == 0, result.stderr
    return result.stdout
