"""Counts in PostgreSQL while it is the leader. Run several: python3 election/candidate.py DATABASE_URL"""

import signal
import sys
import time
from threading import Event

import psycopg

from claimlock import Claimlock, LeaseLost


def count(term: int, cancelled: Event) -> None:
    with psycopg.connect(sys.argv[1], autocommit=True) as db:
        while not cancelled.is_set():
            with db.transaction():
                client.current_term().fence(db)
                [(value,)] = db.execute("SELECT value FROM counter").fetchall()
            print("read", value, flush=True)
            time.sleep(1)  # The lease can be lost here, and the process cannot know in time.
            try:
                with db.transaction():
                    client.current_term().fence(db)
                    db.execute("UPDATE counter SET value = %s", [value + 1])
            except LeaseLost:
                print("rejected", value + 1, flush=True)
                raise
            print("wrote", value + 1, flush=True)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with Claimlock() as client:
        client.lead("counter", count, lease=2)
