"""A PostgreSQL server with authentication, and certificates for it and Redis."""

import glob
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support import daemon, free_port, run


def create_certificates(directory: Path) -> Path:
    """Writes ca.crt, and tls.crt and tls.key for both servers and clients on 127.0.0.1."""
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"
    signed = "-CA ca.crt -CAkey ca.key -addext basicConstraints=critical,CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    run(*f"{new} -subj /CN=ca -keyout ca.key -out ca.crt".split(), cwd=directory)
    run(*f"{new} {signed} -subj /CN=claimlock -keyout tls.key -out tls.crt".split(), cwd=directory)
    return directory


@contextmanager
def postgres(user: str, password: str, certificates: Path | None = None) -> Iterator[int]:
    """Yields the port of a server with a database named after the user. With certificates, it requires mutual TLS."""
    programs = Path(shutil.which("initdb") or max(glob.glob("/usr/lib/postgresql/*/bin/initdb"))).parent
    port = free_port()
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "password").write_text(password)
        rule, settings = "host all all 127.0.0.1/32 scram-sha-256", ["-chba_file=" + str(directory / "hba")]
        if certificates:
            rule = "hostssl all all 127.0.0.1/32 scram-sha-256 clientcert=verify-full"
            settings.append("-cssl=on")
            for setting, file in {"ca": "ca.crt", "cert": "tls.crt", "key": "tls.key"}.items():
                settings.append(f"-cssl_{setting}_file={shutil.copy(certificates / file, directory)}")
        (directory / "hba").write_text(rule + "\n")
        options = {"cwd": directory}
        # PostgreSQL refuses to run as root.
        if os.geteuid() == 0:
            run("chown", "-R", "nobody", directory)
            options["user"] = "nobody"
        run(programs / "initdb", "-Ddata", "-EUTF8", "--no-sync", "-U", user, "--pwfile=password", **options)
        run(programs / "postgres", "--single", "-Ddata", "postgres", input=f"CREATE DATABASE {user}", **options)
        with daemon(programs / "postgres", "-Ddata", "-h127.0.0.1", f"-p{port}", "-k", "", *settings, **options) as db:
            db.wait_for_log("ready to accept connections")
            yield port
