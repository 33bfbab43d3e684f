"""Stores and checks what release 0.4 added: consumer groups, the errors of jobs, quotas and namespaces in braces."""

from contextlib import suppress

from tests.compat.contents import LONG_S

IN_BRACES = "{shop}"
QUOTA_BYTES = 64 * 1024
POLICIES = {"cache": (QUOTA_BYTES, "lru"), "orders": (QUOTA_BYTES, "none"), IN_BRACES: (2**20, None)}
"""Namespace -> its quota and its eviction policy."""
ITEMS = {f"key{number}": ("é" * 300, "e" * 1200, b"e" * 1200)[number % 3] for number in range(38)}
"""These fill more than four fifths of `QUOTA_BYTES`."""
STATES = "done", "taken", "delayed", "dead", "failed", "discarded", "new"
FAILING = compile("with job:\n    raise ValueError('twelve é')", "worker.py", "exec")
"""The traceback of this code names no directory."""


def fail(job):
    with suppress(ValueError):
        exec(FAILING, {"job": job})


def store(connect):
    """Store everything. `connect(namespace=…)` returns a new client."""
    for name in POLICIES:
        with connect(namespace=name) as kv:
            for key, value in ITEMS.items():
                kv.put(key, value)
    for name in (None, IN_BRACES):
        with connect(namespace=name) as kv:
            store_groups(kv)
            for tries, value in ((1, "dead"), (5, "failed")):
                kv.queue("jobs").put(value)
                fail(kv.queue("jobs", tries=tries, backoff_s=0).take())


def store_groups(kv):
    """Store a group with an entry in each of `STATES`, an idle and a deleted group, and a group on an empty stream."""
    events = kv.stream("events")
    events.keep_unhandled()
    billing = events.group("billing", hide_s=LONG_S, backoff_s=0)
    events.group("idle")
    events.group("deleted").delete()
    ids = events.add_many(STATES)
    billing.done(billing.take())
    billing.take()
    billing.release(billing.take(), delay_s=LONG_S)
    fail(events.group("billing", tries=1).take())
    fail(billing.take())
    events.discard(ids[STATES.index("discarded")])
    kv.stream("empty").group("waiting")


def check(connect):
    """Check what `store` has stored. This changes the queues and the groups."""
    for name in POLICIES:
        with connect(namespace=name) as kv:
            assert {entry.key: entry.value for entry in kv.scan("key")} == ITEMS
            assert kv.mget(list(ITEMS)) == list(ITEMS.values())
    for name in (None, IN_BRACES):
        with connect(namespace=name) as kv:
            check_groups(kv)
            check_errors(kv.queue("jobs"))


def check_groups(kv):
    events = kv.stream("events")
    assert events.groups() == {
        "billing": {"ready": 2, "delayed": 1, "taken": 1, "dead": 1, "lag": 1, "trimmed": 1},
        "idle": {"ready": 6, "delayed": 0, "taken": 0, "dead": 0, "lag": 6, "trimmed": 1},
    }
    assert events.trim(0) == 0
    check_errors(events.group("billing"))
    assert [job.value for job in events.group("billing").take_many(9, 0)] == ["new"]
    assert list(kv.stream("empty").groups()) == ["waiting"]


def check_errors(source):
    jobs = *source.dead(), source.take(0)
    assert [(job.value, job.tries) for job in jobs] == [("dead", 1), ("failed", 2)]
    for job in jobs:
        assert (job.error.type, job.error.message) == ("ValueError", "twelve é")
        assert '"worker.py", line 2' in job.error.traceback
