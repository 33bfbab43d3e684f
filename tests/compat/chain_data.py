"""Defines the writes before each restore point of a chain of increments, and the keys at that point.

Never change a value here, because the committed fixtures contain it.
"""

import math

from tests.compat.contents import LONG_S, NAMESPACE

BALLAST = "x" * 20_000
"""Makes the dump outweigh its increments, so that no new chain begins."""
LARGE = {f"field{number}": number for number in range(200)}
"""An increment stores the changed members of this hash, but a small hash as a whole."""
JOBS = "first", "second"


def create(kv, shop):
    kv.mput({"ballast": BALLAST, "changed": 1, "deleted": 1, ("events", 1): "first"})
    kv.hash("small").update({"a": 1, "b": 2})
    kv.hash("large").update(LARGE)
    kv.deque("deque").extend("abc")
    shop.put("cart", "lamp")


def edit(kv, shop):
    kv.put("changed", 2, ttl_s=LONG_S)
    kv.delete("deleted")
    kv.put(("events", 2), "second")
    kv.hash("small").put("a", 3)
    kv.hash("large").put("field0", "edited")
    del kv.hash("large")["field1"]
    kv.deque("deque").popleft()
    for name in JOBS:
        kv.queue("jobs").add(name, id=name)
    kv.stream("stream").add_many(["first"], ids=["1-0"])
    shop.put("cart", "desk")


def do_nothing(kv, shop):
    pass


def replace(kv, shop):
    kv.persist("changed")
    kv.put("deleted", "back")
    kv.mdelete(["large", "small"])
    kv.hash("large").put("new", 1)
    kv.queue("jobs").done(kv.queue("jobs").take())
    kv.stream("stream").add_many(["second"], ids=["2-0"])
    shop.delete("cart")


def damage(kv, shop):
    """Make the writes that no point has, but only the undo files."""
    kv.put("changed", "oops")
    kv.delete("deque")
    shop.delete("cart")
    shop.put("journal", "oops")


STEPS = create, edit, do_nothing, replace
_CREATED = {
    "ballast": BALLAST,
    "changed": 1,
    "deleted": 1,
    ("events", 1): "first",
    "small": {"a": 1, "b": 2},
    "large": LARGE,
    "deque": ["a", "b", "c"],
}
_EDITED = {
    "ballast": BALLAST,
    "changed": (2, "expires"),
    ("events", 1): "first",
    ("events", 2): "second",
    "small": {"a": 3, "b": 2},
    "large": {name: value for name, value in LARGE.items() if name != "field1"} | {"field0": "edited"},
    "deque": ["b", "c"],
    "jobs": ["first", "second"],
    "stream": [("1-0", "first")],
}
_REPLACED = {
    "ballast": BALLAST,
    "changed": 2,
    "deleted": "back",
    ("events", 1): "first",
    ("events", 2): "second",
    "large": {"new": 1},
    "deque": ["b", "c"],
    "jobs": ["second"],
    "stream": [("1-0", "first"), ("2-0", "second")],
}
POINTS = {
    1: {"": _CREATED, NAMESPACE: {"cart": "lamp"}},
    2: {"": _EDITED, NAMESPACE: {"cart": "desk"}},
    3: {"": _EDITED, NAMESPACE: {"cart": "desk"}},
    4: {"": _REPLACED, NAMESPACE: {}},
}
"""By the number of a point, what `state_of` returns for each namespace."""
DAMAGED = {
    "": {key: value for key, value in _REPLACED.items() if key != "deque"} | {"changed": "oops"},
    NAMESPACE: {"journal": "oops"},
}


def state_of(kv):
    """Return all keys of the client's namespace with their contents."""
    state = {}
    for key in [*kv.keys(), *kv.keys(())]:
        if key == kv.queue("jobs").key:
            state["jobs"] = [job.value for job in map(kv.queue("jobs").get, JOBS) if job]
        elif key in ("small", "large"):
            state[key] = kv.hash(key).copy()
        elif key == "deque":
            state[key] = list(kv.deque(key))
        elif key == "stream":
            state[key] = list(map(tuple, kv.stream(key)))
        elif math.isfinite(kv.ttl(key)):
            state[key] = kv.get(key), "expires"
        else:
            state[key] = kv.get(key)
    return state
