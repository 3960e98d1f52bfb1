"""Validates the Compose file, and runs its server settings against local stores."""

import json
import os

from stores import postgres
from support import ROOT, claimlock, daemon, free_port, once, redis, run, wait_until_ready


def test_the_server_works_with_the_stores_as_configured(tmp_path):
    env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}
    rendered = run("docker-compose", "--file", ROOT / "deploy/compose/compose.yaml", "config", "--format=json", env=env)
    services = json.loads(rendered)["services"]
    server, database = services["claimlock"], services["postgres"]["environment"]
    assert server["build"]["context"] == str(ROOT)
    assert f" AS {server['build']['target']}\n" in (ROOT / "Dockerfile").read_text()
    assert {port["host_ip"] for service in services.values() for port in service.get("ports", [])} == {"127.0.0.1"}
    # On the image's address, the server needs the file's opt-outs. Its PostgreSQL has no TLS.
    checked = claimlock("config", "--grpc-addr=0.0.0.0:7420", **server["environment"])
    assert (checked.returncode, "sslmode=disable" in checked.stdout) == (0, True), checked.stderr

    with (
        redis(*services["valkey"]["command"][1:]) as redis_port,
        postgres(database["POSTGRES_USER"], database["POSTGRES_PASSWORD"]) as postgres_port,
    ):
        settings = json.dumps(server["environment"])
        for address, port in {
            "valkey:6379": redis_port,
            "postgres:5432": postgres_port,
            "jaeger:4318": free_port(),
        }.items():
            assert address in settings
            settings = settings.replace(address, f"127.0.0.1:{port}")
        command = [os.environ["CLAIMLOCK_BIN"], "serve", "--grpc-addr=127.0.0.1:0", "--http-addr=127.0.0.1:0"]
        with daemon(*command, env=json.loads(settings)) as process:
            grpc, _ = wait_until_ready(process)
            assert once("job", "done", CLAIMLOCK_ENDPOINT=f"http://{grpc}") == "done"
            process.wait_for_log("ledger is available")
