"""Uses every kind of call until standard input closes, then prints a JSON report. Runs under either release of zkv.

Usage: upgrade_load.py MANAGER PREFIX
"""

import json
import select
import sys
import time

import zkv

WAIT_S = 30
manager, prefix = sys.argv[1:]


def record_round(tx, number):
    """Write two keys and two collections, which may be in several shards."""
    assert tx.get(f"{prefix}:debit", 0) == -number
    tx.put(f"{prefix}:debit", -number - 1)
    tx.incr(f"{prefix}:credit")
    tx.deque(f"{prefix}:rounds").append(number)
    tx.queue(prefix).put(number)


def write_round(kv, number):
    """Write what the test reads back."""
    kv.put(f"{prefix}:{number}", number, ttl_s=3600 if number % 2 else None)
    assert kv.incr(f"{prefix}:count") == number + 1
    assert kv.get(f"{prefix}:{number // 2}") == number // 2
    kv.transact(record_round, number)


def use_queue(kv, number):
    queue = kv.queue(f"{prefix}-retries", tries=1)
    queue.put(number)
    queue.release(queue.take(WAIT_S), error=KeyError(number))
    (letter,) = queue.dead()
    assert (letter.value, str(letter.error)) == (number, f"KeyError: {number}")
    assert queue.done(letter) == 1


def use_stream(kv, number):
    stream = kv.stream(f"{prefix}:stream", maxlen=10)
    group = stream.group("readers")
    with stream.follow() as follower:
        stream.add(number)
        assert follower.poll(WAIT_S).value == number
    job = group.take(WAIT_S)
    assert (job.value, group.done(job)) == (number, 1)


def use_collections(kv, number):
    assert kv.deque(f"{prefix}:empty").popleft_many(1, timeout_s=0.01) == []
    kv.hash(f"{prefix}:hash").put("field", number)
    assert kv.hash(f"{prefix}:hash").copy() == {"field": number}
    kv.set(f"{prefix}:set").add(number)
    assert kv.set(f"{prefix}:set").pop() == number


def use_watch(kv, number):
    with kv.watch(f"{prefix}:watched") as events:
        kv.put(f"{prefix}:watched", number)
        assert events.poll(WAIT_S).value == number


def use_lock_and_cache(kv, number):
    with kv.lock("shared by both releases", ttl_s=WAIT_S):
        kv.put(f"{prefix}:cached", number)
        assert kv.get(f"{prefix}:cached", read="cached") == number


def use_scan(kv, number):
    kv.put((prefix, number), number)
    assert [entry.value for entry in kv.range((prefix,))] == [number]
    kv.delete((prefix, number))
    assert kv.keys(f"{prefix}:count") == [f"{prefix}:count"]


def use_flush(kv, number):
    kv.mput({f"{prefix}:temporary:{at}": number for at in range(20)})
    assert kv.flush(f"{prefix}:temporary:") == 20


USES = (use_queue, use_stream, use_collections, use_watch, use_lock_and_cache, use_scan, use_flush)


def run_round(kv, number):
    write_round(kv, number)
    turn, at = divmod(number, len(USES))
    if turn % 2:  # the first call of a client can differ, because it does not know the cluster yet
        with zkv.Client(manager) as fresh:
            USES[at](fresh, number)
    else:
        USES[at](kv, number)


report = {"version": zkv.__version__, "rounds": 0, "errors": [], "longest_s": 0.0}
with zkv.Client(manager) as kv:
    rounds_left = 2 * len(USES)  # after the input has closed, each use runs once more with each kind of client
    while rounds_left:
        if select.select([sys.stdin], [], [], 0.002)[0]:
            rounds_left -= 1
        began_s = time.monotonic()
        try:
            run_round(kv, report["rounds"])
        except (zkv.ZkvError, AssertionError) as error:
            report["errors"].append(f"round {report['rounds']}: {error!r}")
        report["longest_s"] = max(report["longest_s"], time.monotonic() - began_s)
        report["rounds"] += 1
        if report["rounds"] == 2 * len(USES):
            sys.stdout.write("started\n")
            sys.stdout.flush()
json.dump(report, sys.stdout)
