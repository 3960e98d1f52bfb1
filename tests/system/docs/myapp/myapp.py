"""The reader's own functions, and a driver for an example. test_common_jobs.py describes the protocol."""

import json
import os
import runpy
import sys


def work(argument=None, lock=None):
    print("work", json.dumps(argument), flush=True)
    if input() == "fail":
        raise TimeoutError


build_report = enqueue = export_account = send_digest = send_email = work


def save_report(db, report):
    db.execute("INSERT INTO reports DEFAULT VALUES")


if __name__ == "__main__":
    example = runpy.run_module(sys.argv[1])
    if "app" in example:
        import uvicorn

        uvicorn.run(example["app"], port=int(os.environ["PORT"]), access_log=False)
    print("ready", flush=True)
    for line in sys.stdin:
        name, argument = line.split(" ", 1)
        try:
            print(example[name](json.loads(argument)) or "done", flush=True)
        except Exception as error:
            print("error", type(error).__name__, flush=True)
