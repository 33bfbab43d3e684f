"""Writes and reads until standard input closes, then prints a JSON report. Runs under any release of zkv.

Usage: upgrade_load.py MANAGER PREFIX [transactions]
"""

import json
import select
import sys
import time

import zkv

manager, prefix, *with_transactions = sys.argv[1:]


def record_round(tx, number):
    """Write two keys and two collections, which are in several shards."""
    assert tx.get(f"{prefix}:debit", 0) == -number
    tx.put(f"{prefix}:debit", -number - 1)
    tx.incr(f"{prefix}:credit")
    tx.deque(f"{prefix}:rounds").append(number)
    tx.queue(prefix).put(number)


report = {"version": zkv.__version__, "rounds": 0, "errors": [], "longest_s": 0.0}
with zkv.Client(manager) as kv:
    while not select.select([sys.stdin], [], [], 0.002)[0]:
        number, began_s = report["rounds"], time.monotonic()
        try:
            kv.put(f"{prefix}:{number}", number, ttl_s=3600 if number % 2 else None)
            assert kv.incr(f"{prefix}:count") == number + 1
            assert kv.get(f"{prefix}:{number // 2}") == number // 2
            if with_transactions:
                kv.transact(record_round, number)
        except (zkv.ZkvError, AssertionError) as error:
            report["errors"].append(repr(error))
        report["longest_s"] = max(report["longest_s"], time.monotonic() - began_s)
        report["rounds"] += 1
        if not number:
            sys.stdout.write("started\n")
            sys.stdout.flush()
json.dump(report, sys.stdout)
