"""Runs a real server in a temporary directory."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from importlib import metadata
from pathlib import Path
from types import TracebackType

from ._ports import reserve_port

__all__ = ["BinaryMissing", "Service", "find_binary", "start_claimlock"]

_START_TIMEOUT = 30.0
_STOP_TIMEOUT = 15.0
# Longer than the server's default, so that a slow store on a busy machine does not look like an outage.
_STORE_TIMEOUT = "10s"
_FIRST_LINE = re.compile(r"gRPC on (\S+) and HTTP on (\S+)")


class BinaryMissing(RuntimeError):
    """The ``claimlock`` binary was not found."""


def find_binary(binary: str | os.PathLike[str] | None = None) -> str:
    """Locates the binary from the argument, ``CLAIMLOCK_BIN``, ``PATH`` or the package ``claimlock-server``.

    They are tried in that order.

    Raises:
        BinaryMissing: it is missing or not executable.
    """
    for given in (binary, os.environ.get("CLAIMLOCK_BIN")):
        if given:
            if os.access(given, os.X_OK):
                return os.path.abspath(given)
            raise BinaryMissing(f"{os.fspath(given)!r} does not exist or is not executable")
    found = shutil.which("claimlock") or _packaged_binary()
    if found is None:
        raise BinaryMissing(
            "claimlock binary not found: set CLAIMLOCK_BIN, or put it on the PATH, "
            "or install the package claimlock-server (Linux only)"
        )
    return found


def _packaged_binary() -> str | None:
    """The script directory is not on the ``PATH`` unless the virtual environment is activated."""
    for package in metadata.distributions(name="claimlock-server"):
        # pip --target puts scripts in bin/ of the target, but records the path that they had in a temporary directory.
        recorded = [file.locate() for file in package.files or [] if file.name == "claimlock"]
        for path in (package.locate_file("bin/claimlock"), *recorded):
            if found := shutil.which(os.path.realpath(str(path))):
                return found
    return None


def start_claimlock(
    binary: str | os.PathLike[str] | None = None,
    *,
    flags: Sequence[str] = (),
    environ: Mapping[str, str] | None = None,
) -> Service:
    """Starts ``claimlock serve`` on free loopback ports, with an embedded store in a temporary directory.

    Args:
        binary: the executable; see :func:`find_binary`.
        flags: extra flags, such as ``["--max-retention", "1h"]``. ``--store-timeout`` defaults to 10 s to tolerate busy
            machines.
        environ: extra environment variables. The server inherits all others except ``CLAIMLOCK_*``.

    Raises:
        BinaryMissing: the binary was not found.
        RuntimeError: the server failed to start.
    """
    return Service(find_binary(binary), flags, environ or {})


class Service:
    """A test server that runs until it is closed, its ``with`` block exits or this process ends."""

    def __init__(self, binary: str, flags: Sequence[str], environ: Mapping[str, str]) -> None:
        self._binary = binary
        self._flags = list(flags)
        kept = {name: value for name, value in os.environ.items() if not name.startswith("CLAIMLOCK_")}
        self._environ = {**kept, "CLAIMLOCK_STORE_TIMEOUT": _STORE_TIMEOUT, **environ}
        self._environ.setdefault("CLAIMLOCK_EXIT_ON_STDIN_CLOSE", "true")
        # A test may flush the store.
        self._environ.setdefault("CLAIMLOCK_REFUSE_CLAIMS_AFTER_DATA_LOSS", "false")
        self._environ.setdefault("CLAIMLOCK_EMBEDDED_FSYNC", "everysec")
        # Keep the path short, because it contains the store's Unix socket.
        self._directory = Path(tempfile.mkdtemp(prefix="claimlock-"))
        self._process: subprocess.Popen[str] | None = None
        self._was_killed = False
        self._ports = ExitStack()
        self.grpc_addr = f"127.0.0.1:{reserve_port(self._ports)}"
        """The gRPC address: ``host:port``."""
        self.http_addr = f"127.0.0.1:{reserve_port(self._ports)}"
        """The address for health checks and metrics: ``host:port``."""
        try:
            self.start()
        except BaseException:
            self.close()
            raise

    @property
    def endpoint(self) -> str:
        """The endpoint for clients: ``http://host:port``."""
        return f"http://{self.grpc_addr}"

    @property
    def pid(self) -> int | None:
        """The process id, or ``None`` if the server is stopped."""
        return self._process.pid if self._process else None

    @property
    def log(self) -> str:
        """The server's standard error output."""
        path = self._directory / "log"
        return path.read_text(errors="replace") if path.exists() else ""

    def start(self) -> None:
        """Starts a stopped or killed server with the same ports and data.

        Raises:
            RuntimeError: the server failed to start.
        """
        if self._process is not None:
            return
        self._was_killed = False
        # The server exits when this pipe closes. Unlike a file object, a descriptor survives garbage collection.
        reader, self._stdin = os.pipe()
        with open(self._directory / "log", "ab") as log, open(reader, "rb") as stdin:
            self._process = subprocess.Popen(
                [
                    self._binary,
                    "serve",
                    *("--grpc-addr", self.grpc_addr),
                    *("--http-addr", self.http_addr),
                    *("--data-dir", str(self._directory / "data")),
                    *self._flags,
                ],
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=log,
                env=self._environ,
                text=True,
                # Terminal signals should reach only the tests, which then stop the server.
                start_new_session=True,
            )
        process = self._process
        watchdog = threading.Timer(_START_TIMEOUT, process.kill)
        watchdog.start()
        try:
            assert process.stdout is not None, "stdout is not piped"
            line = process.stdout.readline()
        finally:
            watchdog.cancel()
        ports = _FIRST_LINE.search(line)
        if ports is None:
            self._end(signal.SIGKILL)
            code = process.returncode
            reason = f"within {_START_TIMEOUT:.0f} s" if code == -signal.SIGKILL else f"(exit code {code})"
            raise RuntimeError(f"claimlock did not start {reason}:\n{self.log[-2000:]}")
        self.grpc_addr, self.http_addr = ports.groups()

    def stop(self) -> None:
        """Shuts the server down gracefully with SIGTERM."""
        self._end(signal.SIGTERM)

    def kill(self) -> None:
        """Simulates a crash with SIGKILL. The data directory is kept."""
        self._was_killed |= self._process is not None
        self._end(signal.SIGKILL)

    def pause(self) -> None:
        """Suspends the server with SIGSTOP until :meth:`resume`. While suspended, it cannot exit with this process."""
        if self._process is not None:
            self._process.send_signal(signal.SIGSTOP)
            # The signal is asynchronous: until every thread has stopped, the server still responds.
            if self._process.returncode is None and hasattr(os, "waitid"):
                os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        """Resumes a paused server."""
        if self._process is not None:
            self._process.send_signal(signal.SIGCONT)

    def restart(self) -> None:
        """Restarts the server on the same ports."""
        self.stop()
        self.start()

    def close(self) -> None:
        """Stops the server and removes its directory."""
        if self._was_killed:
            # The embedded store outlives a killed server. A new server adopts it and shuts it down.
            with suppress(RuntimeError, OSError):
                self.start()
        self.resume()
        self.stop()
        self._ports.close()
        shutil.rmtree(self._directory, ignore_errors=True)

    def _end(self, how: signal.Signals) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        process.send_signal(how)
        try:
            process.wait(_STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        os.close(self._stdin)
        if process.stdout is not None:
            process.stdout.close()

    def __enter__(self) -> Service:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
