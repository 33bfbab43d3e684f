"""A workload whose exact state at any consistent moment follows from a few numbers, and the model that derives it.

Each *writer* runs numbered transactions in order, and each transaction stores its number. The changes of different
writers commute, so these numbers determine all balances, collections, jobs and entries. A *worker* completes a job or
an entry in the transaction that notes it in a hash. The *ring* is written without transactions, in numbered steps.
A `Journal` has the dates between which each step took effect.
"""

import random
import time
from collections import Counter, defaultdict
from contextlib import suppress
from math import inf

from tests.support.collections import stored_items
from zkv import ZkvError
from zkv.core.protocol.collections import QUEUE

WRITERS = ("a", "b", "c")
WORKERS = ("mailed", "billed")
ACCOUNTS = [f"account:{number}" for number in range(12)]
COLD = {f"cold:{number}": "x" * 200 for number in range(3000)}
"""Keys that never change, so that an increment is much smaller than a full dump."""
HOUR_S = 3600
SHORT_TTL_S = 0.2
RECENT = 9
RING = 7


class Journal:
    """When the steps of one thread began and were acknowledged, in milliseconds since the Unix epoch."""

    def __init__(self):
        self.began_ms = []
        self.acknowledged_ms = []

    def run(self, step, *arguments):
        """Repeat an idempotent step until it is acknowledged."""
        self.began_ms.append(1000 * time.time())
        for _ in range(10):
            with suppress(ZkvError):
                step(*arguments)
                self.acknowledged_ms.append(1000 * time.time())
                return
        raise AssertionError(f"{step} has failed ten times")

    def possible(self, from_ms, until_ms):
        """Return how many steps a moment between two dates can have."""
        certain = sum(date_ms < from_ms for date_ms in self.acknowledged_ms)
        return range(certain, sum(date_ms < until_ms for date_ms in self.began_ms) + 1)


def changes_of(writer, number):
    """Return the arguments of a transaction: two accounts, an amount, what it does to a session, and a slot."""
    rng = random.Random(f"{writer}{number}")
    action = rng.choice(("put", "put with a TTL", "expire soon", "touch", "persist", "delete"))
    return *rng.sample(ACCOUNTS, 2), rng.randrange(1, 100), action, rng.randrange(20)


def transfer(tx, writer, number):
    if tx.get(f"last:{writer}", 0) >= number:
        return
    source, target, amount, action, slot = changes_of(writer, number)
    tx.put(f"last:{writer}", number)
    tx.incr(source, -amount)
    tx.incr(target, amount)
    tx.queue("mail").put(f"{writer}{number}")
    tx.stream("transfers").add(f"{writer}{number}")
    tx.deque(f"recent:{writer}", maxlen=RECENT).append(number)
    if number % 50 == 0:
        tx.delete(f"slots:{writer}")
    elif action == "delete":
        tx.hash(f"slots:{writer}").delete(slot)
    else:
        tx.hash(f"slots:{writer}").update({slot: number})
    session = f"session:{writer}:{slot}"
    if action == "expire soon":  # no later action may depend on whether such a key has expired yet
        tx.put(f"brief:{writer}:{slot}", number, ttl_s=SHORT_TTL_S)
    elif action == "put":
        tx.put(session, number)
        tx.put(f"brief:{writer}:{slot}", number)
    elif action == "put with a TTL":
        tx.put(session, number, ttl_s=HOUR_S)
    elif action == "touch":
        tx.touch(session, 5 * HOUR_S)
    elif action == "persist":
        tx.persist(session)
    else:
        tx.delete(session)


def model_of_writer(writer, last, balances):
    """Return the keys of a writer after its transaction `last`, as `read` does, and add its transfers to `balances`."""
    keys = {}
    slots = {}
    for number in range(1, last + 1):
        source, target, amount, action, slot = changes_of(writer, number)
        balances[source] -= amount
        balances[target] += amount
        if number % 50 == 0:
            slots.clear()
        elif action == "delete":
            slots.pop(slot, None)
        else:
            slots[slot] = number
        session = f"session:{writer}:{slot}"
        if action == "expire soon":
            keys.pop(f"brief:{writer}:{slot}", None)
        elif action == "put":
            keys[session] = keys[f"brief:{writer}:{slot}"] = number, inf
        elif action == "put with a TTL":
            keys[session] = number, 1
        elif action == "delete":
            keys.pop(session, None)
        elif session in keys:
            keys[session] = keys[session][0], 5 if action == "touch" else inf
    keys[f"last:{writer}"] = last, inf
    keys[f"recent:{writer}"] = list(range(last + 1))[-RECENT:], inf
    if slots:
        keys[f"slots:{writer}"] = slots, inf
    return keys


def turn_ring(kv, step):
    """Put a new key in each odd step, and delete an old one in each even step."""
    if step % 2:
        kv.put(f"ring:{step}", step)
    else:
        kv.delete(f"ring:{step - RING}")


def model_of_ring(steps):
    return {f"ring:{step}": (step, inf) for step in range(1, steps + 1, 2) if step + RING > steps}


def source_of(owner, worker, **options):
    """Return the queue or the consumer group of a worker, for a client or a transaction."""
    if worker == "mailed":
        return owner.queue("mail", **options)
    return owner.stream("transfers").group("billing", **options)


def complete(tx, worker, job):
    tx.hash(worker).incr(job.value, 1)
    source_of(tx, worker).done(job)


def prepare(kv):
    kv.mput(COLD | dict.fromkeys(ACCOUNTS, 0) | {f"last:{writer}": 0 for writer in WRITERS})
    for writer in WRITERS:
        kv.deque(f"recent:{writer}").append(0)
    source_of(kv, "billed")


def read(kv):
    """Return each key with its value and its TTL in hours. The queue and the stream are lists of their values."""
    time.sleep(SHORT_TTL_S)  # the model has no key that is about to expire
    state = {entry.key: (entry.value, inf) for entry in kv.scan("cold:")}
    keys = set(kv.keys()) - state.keys()
    with kv.pipeline() as pipeline:
        ttls = {key: pipeline.ttl(key) for key in keys}
    for key in keys:
        ttl_s = ttls[key].result()
        state[key] = _value_of(kv, key), ttl_s if ttl_s == inf else round(ttl_s / HOUR_S)
    return state


def _value_of(kv, key):
    if key == kv.queue("mail").key:
        return sorted(job[1] for job in stored_items(kv, key, QUEUE))
    if key == "transfers":
        counts = kv.stream(key).groups()["billing"]
        unhandled = sum(counts[name] for name in ("ready", "delayed", "taken", "dead"))
        return [entry.value for entry in kv.stream(key).read()], unhandled
    if key.startswith("recent:"):
        return list(kv.deque(key))
    if key.startswith("slots:") or key in WORKERS:
        return dict(kv.hash(key).items())
    return kv.get(key)


def check(state, queue_key, journals, completions, from_ms, until_ms):
    """Assert that `state` is what the cluster had at one moment between two dates.

    `completions` has for each worker and job the dates at which its first attempt began, and a commit was acknowledged.
    """
    state = dict(state)
    expected = {key: (value, inf) for key, value in COLD.items()}
    balances = Counter(dict.fromkeys(ACCOUNTS, 0))
    names = {}
    for writer in WRITERS:
        last, _ = state[f"last:{writer}"]
        assert last in journals[writer].possible(from_ms, until_ms), writer
        expected |= model_of_writer(writer, last, balances)
        names[writer] = [f"{writer}{number}" for number in range(1, last + 1)]
    expected |= {account: (balance, inf) for account, balance in balances.items()}
    added = {name for of_writer in names.values() for name in of_writer}

    handled = {}
    for worker in WORKERS:
        handled[worker], _ = state.pop(worker, ({}, inf))
        dates = completions[worker]
        assert set(handled[worker].values()) <= {1}, worker
        assert {name for name in dates if dates[name][1] < from_ms} <= handled[worker].keys() <= added, worker
        assert all(dates[name][0] < until_ms for name in handled[worker]), worker
    assert state.pop(queue_key, ([], inf)) == (sorted(added - handled["mailed"].keys()), inf)

    (entries, unhandled), _ = state.pop("transfers")
    by_writer = defaultdict(list)
    for name in entries:
        by_writer[name[0]].append(name)
    assert {writer: by_writer[writer] for writer in WRITERS} == names
    assert unhandled == len(added) - len(handled["billed"])

    ring = {key: state.pop(key) for key in list(state) if key.startswith("ring:")}
    assert ring in map(model_of_ring, journals["ring"].possible(from_ms, until_ms))
    assert state == expected
