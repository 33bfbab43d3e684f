"""Elect a leader with a lock, and reject the late writes of a former leader with a fencing token.

The leader holds a lock and renews it. If it dies, another candidate acquires the lock after `ttl_s`. A leader that was
only paused may still believe that it leads. Each holder of the lock therefore gets a token greater than all earlier
ones, and the protected resource, here a SQLite file, rejects a token smaller than one it has seen.

    python examples/leader_election.py
"""

from __future__ import annotations

import sqlite3
import tempfile
import time
from contextlib import ExitStack, closing
from multiprocessing import get_context
from pathlib import Path

from zkv import Client, LocalCluster, LockLost

TTL_S = 3


def write(ledger: Path, token: int, text: str) -> bool:
    """Write to the ledger unless it has seen a greater token. Return whether the write was accepted."""
    with closing(sqlite3.connect(ledger, timeout=30)) as db, db:
        return db.execute("UPDATE ledger SET token = ?, text = ? WHERE token <= ?", (token, text, token)).rowcount == 1


def run_candidate(manager: str, ledger: Path, name: str) -> None:
    """Repeatedly become the leader, and lead until another process takes over."""
    with Client(manager) as kv:
        while True:
            lock = kv.lock("election", ttl_s=TTL_S)
            token = lock.acquire(timeout_s=60)
            write(ledger, token, f"{name} takes over")
            kv.put(f"election:term:{kv.incr('election:terms')}", [name, token])
            try:
                while write(ledger, token, f"{name} leads"):
                    time.sleep(TTL_S / 10)
                    lock.renew()
            except LockLost:
                pass  # the lock was not renewed in time: try again


def main() -> None:
    with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client() as kv, ExitStack() as stack:
        ledger = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "ledger.db"
        with closing(sqlite3.connect(ledger)) as db, db:
            db.execute("CREATE TABLE ledger AS SELECT 0 AS token, '' AS text")

        spawn = get_context("spawn")
        candidates = {}
        for name in ("ada", "bob", "eve"):
            candidates[name] = spawn.Process(target=run_candidate, args=(kv.manager, ledger, name))
            candidates[name].start()
            stack.callback(candidates[name].kill)
        tokens = []
        for term in (1, 2, 3):
            kv.wait(f"election:term:{term}", timeout_s=60)
            name, token = kv.get(f"election:term:{term}")
            tokens.append(token)
            print(f"term {term}: {name} leads")
            candidates[name].kill()
            candidates[name].join()
        print("tokens grow:", tokens == sorted(tokens))
        print("late write of the first leader:", "accepted" if write(ledger, tokens[0], "late") else "rejected")


if __name__ == "__main__":
    main()
