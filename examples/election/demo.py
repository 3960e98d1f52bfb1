"""Pauses a leader between its read and its write, and checks that the counter loses nothing."""

import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psycopg

from claimlock import Claimlock
from claimlock.testing import find_binary

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))
from support.postgres import postgres  # noqa: E402


def start(stack, url):
    command = [sys.executable, HERE / "candidate.py", url]
    candidate = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    stack.callback(candidate.kill)
    return candidate


def expect(candidate, *lines):
    for expected in lines:
        line = candidate.stdout.readline().strip()
        print(f"  {candidate.pid}: {line}")
        assert line == expected, expected


with postgres() as url, psycopg.connect(url, autocommit=True) as db, Claimlock() as client, ExitStack() as stack:
    db.execute(subprocess.check_output([find_binary(), "schema"]))
    db.execute("CREATE TABLE counter AS SELECT 0 AS value")

    print("the leader is paused after a read, and another takes over")
    first = start(stack, url)
    expect(first, "read 0")
    first.send_signal(signal.SIGSTOP)
    second = start(stack, url)
    expect(second, "read 0", "wrote 1", "read 1", "wrote 2", "read 2")
    assert client.leader("counter").holder.endswith(f" pid {second.pid}")

    print("the new leader is killed; the first resumes, is fenced, and wins a new term")
    second.kill()
    first.send_signal(signal.SIGCONT)
    expect(first, "rejected 1", "read 2", "wrote 3")

    print("it resigns on SIGTERM")
    first.terminate()
    assert first.wait() == 0
    assert client.leader("counter") is None
print("as it should be")
