"""Stores what releases since 0.2 added, for `write_fixtures`: tuple keys, collections and open transactions."""

import threading
import time
from unittest import mock

from tests.compat import contents
from tests.compat.support import WAIT_S


def store_collections(kv):
    """Store tuple keys and every kind of collection, including the results of edits and removals."""
    kv.mput(contents.TUPLE_VALUES)
    kv.put(("expiring", 1), "later", ttl_s=contents.LONG_S)
    kv.put(("events", "deleted"), 1)
    kv.delete(("events", "deleted"))

    fields = kv.hash("hash")
    fields.update(contents.HASH | {"count": 2, "deleted": 1})
    fields.incr("count", 3)
    fields.delete("deleted")
    items = kv.deque("deque")
    items.extend([*contents.DEQUE[1:], "popped"])
    items.appendleft(contents.DEQUE[0])
    items.pop()
    scores = kv.sorted_set("sorted set")
    scores.update(dict(contents.SORTED_SET) | {"float": 1, "removed": 0})
    scores.incr("float", 1.5)
    scores.remove("removed")
    kv.deque("long deque").extend(contents.LONG_DEQUE)

    kv.hash("expiring hash")["field"] = "later"
    kv.touch("expiring hash", contents.LONG_S)
    kv.deque("emptied").append(1)
    kv.deque("emptied").pop()
    kv.hash("recreated")["old"] = 1
    kv.delete("recreated")
    kv.hash("recreated")["new"] = 2


def store_sets_and_gaps(kv):
    """Store a set, a field beyond the limit for keys, and a deque with gaps and fractional positions."""
    kv.set("members").update([*contents.SET, "removed"])
    kv.set("members").remove("removed")
    kv.hash("long field")[contents.LONG_FIELD] = 1
    items = kv.deque("edited deque")
    items.extend(["removed", "a", "d", "removed", "e"])
    items.insert(2, "c")
    items.insert(2, "b")
    items.discard("removed")


def store_streams(kv):
    """Store a trimmed, an empty and a deleted stream. Return the last ids of those whose ids the primary assigns."""
    ids, values = zip(("5-0", "trimmed"), *contents.STREAM, strict=True)
    kv.stream("stream", maxlen=len(contents.STREAM)).add_many(values, ids=ids)
    last = {name: kv.stream(name, 0, contents.LONG_S).add("trimmed") for name in ("empty stream", "deleted stream")}
    kv.delete("deleted stream")
    return last


def store_delayed_jobs(kv):
    """Store delayed jobs with priorities. Two of them are due soon, the less urgent one first."""
    queue = kv.queue("priorities")
    queue.put("late", priority=7, delay_s=contents.LONG_S)
    queue.put("low", priority=-1, delay_s=0.01)
    queue.put("high", priority=5, delay_s=0.02)


def store_namespace(shop):
    """Store keys whose names also exist outside the namespace."""
    shop.put("str", "in the namespace")
    shop.put(("events", 7), "in the namespace")
    shop.hash("hash")["field"] = "in the namespace"


def store_suffixes(kv):
    kv.put("long text", contents.LONG_TEXT)
    for suffix in contents.SUFFIXES:
        kv.append("long text", suffix)


def store_retries(kv):
    """Store a job that waits for its second attempt, and one that a worker holds in its last. Return their ids."""
    queue = kv.queue("retries", hide_s=contents.LONG_S, tries=2)
    ids = {"released": queue.put("released")}
    queue.release(queue.take(), delay_s=contents.LONG_S)
    ids["last attempt"] = queue.put("last attempt")
    queue.release(queue.take())
    queue.take()
    deadline_s = time.monotonic() + WAIT_S
    while kv.queue("jobs").counts()["taken"] > 1:  # an export would restart the remaining hide time
        assert time.monotonic() < deadline_s, "the abandoned job did not become ready"
        time.sleep(0.05)
    return ids


def transfer(tx, source, target):
    """Write a key and a collection in each of two shards."""
    tx.put(source, tx.get(source) - 10)
    tx.incr(target, 10)
    tx.deque((source, "log")).append(-10)
    tx.hash((target, "log"))["received"] = 10


def leave_transactions_open(cluster):
    """Leave one transaction prepared in both its shards, and another committed at its home but not finished.

    Their clients stop forever before the next step. The caller must kill the cluster before the nodes take over.
    In a release whose home finishes the participants, the second transaction is complete.
    """
    from zkv.client.transactions import commit
    from zkv.core import operations

    attempt_class = getattr(commit, "TransactionAttempt", None) or commit.Attempt  # its name in release e55a988b
    send, stopped = attempt_class._send, threading.Semaphore(0)
    first_unsent = {"prepared": operations.COMMIT, "committed": operations.FINISH}

    def send_or_stop(attempt, op, *arguments, **options):
        if op == first_unsent[threading.current_thread().name]:
            stopped.release()
            threading.Event().wait()
        return send(attempt, op, *arguments, **options)

    def run(kv, name):
        kv.transact(transfer, *contents.ACCOUNTS[name])
        stopped.release()

    clients = {name: cluster.client(timeout_s=WAIT_S) for name in contents.ACCOUNTS}
    for name, kv in clients.items():
        kv.mput(dict.fromkeys(contents.ACCOUNTS[name], 100))
    with mock.patch.object(attempt_class, "_send", send_or_stop):
        for name, kv in clients.items():
            threading.Thread(target=run, args=(kv, name), name=name, daemon=True).start()
        for _ in clients:
            assert stopped.acquire(timeout=WAIT_S), "a transaction did not reach its step"
