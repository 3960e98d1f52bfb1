"""Sends the statements of resumable functions without a client."""

import json

HOUR = 3_600_000


class Run:
    """What a client does for one run."""

    def __init__(self, db, step):
        self.db, self.step, self.done = db, step, []

    def own(self, name):
        return self.step | {
            "id": self.step["claim"] + name,
            "name": name,
            "resumable": self.step["id"],
            "done": self.done,
        }

    def once(self, name):
        reply = self.db.once(self.own(name))
        self.done = list(dict.fromkeys([*self.done, name]))
        return reply["action"]

    def intend(self, name, not_found=0, **changes):
        return self.db.call("intend", self.own(name) | changes, not_found)["action"]

    def close(self, result="1"):
        return self.db.call("close", self.step | {"done": self.done}, result, "")["result"]

    def fail(self):
        return self.db.call("fail", self.step)["action"]


def take(db):
    """Returns a run, or None."""
    db.execute("UPDATE claimlock_resumables SET due_at = now() WHERE due_at IS NOT NULL")
    reply = json.loads(db.value("SELECT claimlock_take('f')"))
    return Run(db, reply["step"]) if reply["action"] == "run" else None


def rows(db):
    """The numbers of stored and of listed functions."""
    return tuple(db.value(f"SELECT count(*) FROM claimlock_{each}") for each in ("resumables", "unfinished"))
