"""Verifies the systemd unit, and runs its command without systemd."""

import os
import re

from support import ROOT, attempt, daemon, once, wait_until_ready


def test_the_unit_is_valid_and_its_command_serves_from_the_state_directory(tmp_path):
    unit, config = (ROOT / "deploy/systemd/claimlock.service").read_text(), tmp_path / "claimlock.toml"
    unit = unit.replace("/usr/local/bin/claimlock", os.environ["CLAIMLOCK_BIN"])
    unit = unit.replace("/etc/claimlock.toml", str(config)).replace("=/var/lib", f"={tmp_path}")
    (tmp_path / "claimlock.service").write_text(unit)
    # An unknown or invalid setting is only a warning.
    verified = attempt("systemd-analyze", "verify", tmp_path / "claimlock.service")
    assert verified.returncode == 0, verified.stderr
    assert "claimlock.service" not in verified.stdout + verified.stderr

    settings = dict(re.findall(r"^(\w+)=(.*)$", unit, re.MULTILINE))
    assert settings["OOMPolicy"] == "continue"
    command, env = settings["ExecStart"].split(), dict([settings["Environment"].split("=")], PATH=os.environ["PATH"])
    config.write_text("misspelt = true\n")
    assert attempt(*command, env=env, timeout=60).returncode == int(settings["RestartPreventExitStatus"])
    config.write_text('grpc-addr = "127.0.0.1:0"\nhttp-addr = "127.0.0.1:0"\n')
    with daemon(*command, env=env) as server:
        grpc, _ = wait_until_ready(server)
        assert once("job", "done", CLAIMLOCK_ENDPOINT=f"http://{grpc}") == "done"
    assert (tmp_path / settings["StateDirectory"] / "appendonlydir").is_dir()
