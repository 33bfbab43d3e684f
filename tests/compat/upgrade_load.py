"""Writes and reads until standard input closes, then prints a JSON report. Runs under any release of zkv.

Usage: upgrade_load.py MANAGER PREFIX
"""

import json
import select
import sys
import time

import zkv

manager, prefix = sys.argv[1:]
report = {"version": zkv.__version__, "rounds": 0, "errors": [], "longest_s": 0.0}
with zkv.Client(manager) as kv:
    while not select.select([sys.stdin], [], [], 0.002)[0]:
        number, began_s = report["rounds"], time.monotonic()
        try:
            kv.put(f"{prefix}:{number}", number, ttl_s=3600 if number % 2 else None)
            assert kv.incr(f"{prefix}:count") == number + 1
            assert kv.get(f"{prefix}:{number // 2}") == number // 2
        except (zkv.ZkvError, AssertionError) as error:
            report["errors"].append(repr(error))
        report["longest_s"] = max(report["longest_s"], time.monotonic() - began_s)
        report["rounds"] += 1
        if not number:
            sys.stdout.write("started\n")
            sys.stdout.flush()
json.dump(report, sys.stdout)
