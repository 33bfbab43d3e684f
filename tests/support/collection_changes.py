"""Random operations on collections, for a comparison with the models of the simulator."""

import math
import operator
from collections.abc import Callable
from functools import partial
from operator import methodcaller
from typing import NamedTuple

from tests.simulator.transactions.model import LACKING
from tests.simulator.transactions.model_collections import (
    CallContext,
    ModelDeque,
    ModelHash,
    ModelSet,
    ModelSortedSet,
    order,
)
from zkv import TooLarge

NAMES = ["a", "b", "", "é\0", "é", b"a", 1, 2.5, -7]
VALUES = [0, 0.0, 1.5, None, "text", b"", [1, 2], "x" * 300]
SCORES = [0, 1, 1.5, -3, 2**60, math.inf]
INDICES = [None, 0, 1, 3, -1, -2, 50, -50]
REJECTIONS = (TypeError, OverflowError)
"""The errors of a call that the node rejects. They stand for WrongType and TooLarge."""


class Change(NamedTuple):
    """An operation as functions of a collection and of its model."""

    call: Callable
    model: Callable
    writes: bool = False
    is_method: bool = True
    """Whether it calls one method, so that it also works with asyncio and in a pipeline."""
    is_search: bool = False
    """Whether it reads the items of a deque before it acts, so that a pipeline refuses it."""
    is_conditional: bool = False
    """Whether the result False means that a condition did not hold."""
    is_blind: bool = False
    """Whether it returns None in a transaction."""
    is_one_page: bool = False
    """Whether it returns fewer items than its model if they exceed a page."""

    def apply(self, model, *, in_transaction=False):
        """Change the model, and return the outcome that the call must have."""
        expected = outcome(self.model, model)
        return None if in_transaction and self.is_blind else expected

    def fails_atomic_pipeline(self, expected):
        return expected in (*LACKING, *REJECTIONS) or (expected is False and self.is_conditional)


def class_of(result):
    """Return a result, or for an exception the built-in class that the model would raise."""
    if not isinstance(result, Exception):
        return result
    if isinstance(result, TooLarge):
        return OverflowError
    return next((kind for kind in (*LACKING, TypeError) if isinstance(result, kind)), type(result))


def outcome(call, *arguments):
    try:
        return call(*arguments)
    except (*LACKING, *REJECTIONS) as error:
        return class_of(error)


def read(name, *arguments, **options):
    """Return the call of a method that both a collection and its model have."""
    call = methodcaller(name, *arguments, **options)
    return Change(call, call)


def write(name, *arguments, **options):
    return read(name, *arguments, **options)._replace(writes=True)


def blind(name, *arguments):
    return write(name, *arguments)._replace(is_blind=True)


def conditional(name, *arguments, **conditions):
    return write(name, *arguments, **conditions)._replace(is_conditional=True)


def syntax(call, on_items=None):
    """Return an operation that only a blocking collection supports. The model's built-in container does the same."""
    return Change(call, lambda model: (on_items or call)(model.items), is_method=False)


def popping(name, count):
    """Return a pop of several items, and one that repeats it until it has as many whatever the size of a page."""

    def repeat(collection):
        popped = []
        while len(popped) < count and (page := getattr(collection, name)(count - len(popped))):
            popped += page
        return popped

    once = write(name, count)
    return once._replace(is_one_page=True), Change(repeat, once.model, is_method=False)


def common_changes(rng):
    return [read("length"), syntax(len), *([write("clear")] if rng.random() < 0.3 else [])]


def hash_changes(rng):
    field, value, fields = rng.choice(NAMES), rng.choice(VALUES), rng.choices(NAMES, k=5)
    items = {name: rng.choice(VALUES) for name in fields}
    return [
        read("get", field, "default"),
        read("copy")._replace(model=lambda model: dict(model.copy())),
        read("contains", field),
        read("mget", fields, "default"),
        blind("put", field, value),
        *2 * [blind("update", items)],
        conditional("put", field, value, if_absent=True),
        write("setdefault", field, value),
        write("pop", field),
        write("pop", field, "default"),
        write("popitem"),
        write("incr", field, 2),
        write("incr", field, 2, as_integer=True),
        write("delete", *fields),
        syntax(lambda mapping: operator.setitem(mapping, field, value)),
        syntax(lambda mapping: operator.delitem(mapping, field)),
        syntax(lambda mapping: (field in mapping, dict(mapping.items()), mapping[field])),
        syntax(list, partial(sorted, key=order)),
    ]


def deque_changes(rng, maxlen=None):
    value, values, index = rng.choice(VALUES), rng.choices(VALUES, k=7), rng.choice(INDICES[1:])
    start, stop, step = rng.choice(INDICES), rng.choice(INDICES), rng.choice((None, 2, -1, -3))
    count, most, reverse = rng.choice((1, 2, 5)), rng.choice((None, 0, 1, 2)), rng.random() < 0.5

    def adding(name, *arguments):  # a deque gets `maxlen` when it is opened, and the model with each call
        return write(name, *arguments)._replace(model=methodcaller(name, *arguments, maxlen=maxlen))

    return [
        *(adding(name, value)._replace(is_blind=True) for name in ("append", "appendleft")),
        *(adding(name, values)._replace(is_blind=True) for name in 2 * ("extend", "extendleft")),
        *3 * [adding("insert", index, value)],
        write("pop"),
        write("popleft"),
        *popping("pop_many", count),
        *popping("popleft_many", count),
        write("put", index, value),
        write("remove", value)._replace(is_search=True),
        write("discard", value, most, reverse=reverse)._replace(is_search=True),
        write("trim", start, stop),
        read("get", index),
        read("get", slice(start, stop, step)),
        read("index", value, start, stop)._replace(is_search=True),
        read("count", value),
        syntax(lambda sequence: (list(sequence), list(reversed(sequence)), value in sequence, sequence[index])),
        syntax(lambda sequence: operator.setitem(sequence, index, value)),
    ]


def set_changes(rng):
    member, members, count = rng.choice(NAMES), rng.choices(NAMES, k=5), rng.choice((1, 2, 5))
    others = set(rng.sample(NAMES, rng.choice((0, 2, 5, len(NAMES)))))
    foreign = others | rng.choice((set(), {None}))  # a built-in set may hold what cannot be a member
    binary = rng.choice(("or_", "and_", "sub", "xor"))
    compare = getattr(operator, rng.choice(("lt", "le", "eq", "ne", "ge", "gt")))
    combine, in_place = getattr(operator, binary), getattr(operator, "i" + binary.strip("_"))
    return [
        write("add", member),
        *3 * [write("update", members, [member])],
        write("discard", *members),
        write("remove", member),
        write("pop"),
        *popping("pop_many", count),
        read("copy"),
        read("contains", member),
        read("contains_many", members),
        syntax(list, partial(sorted, key=order)),
        syntax(lambda set_: (member in set_, None in set_, set_.isdisjoint(foreign))),
        *2 * [syntax(lambda set_: (combine(set_, foreign), combine(foreign, set_), combine(set_, set_)))],
        *2 * [syntax(lambda set_: (compare(set_, foreign), compare(foreign, set_), compare(set_, set_.copy())))],
        *3 * [syntax(lambda set_: in_place(set_, foreign if binary in ("and_", "sub") else others) is set_)],
        syntax(lambda set_: in_place(set_, set_) is set_),
    ]


def sorted_set_writes(rng):
    member, score = rng.choice(NAMES), rng.choice(SCORES)
    scores = {name: rng.choice(SCORES) for name in rng.sample(NAMES, 5)}
    names = rng.choice(("absent", "present", "greater", "less", "present greater", "present less")).split()
    conditions, count = {f"if_{name}": True for name in names}, rng.choice((1, 2, 5))
    return [
        blind("add", member, score),
        *3 * [blind("update", scores)],
        *2 * [conditional("add", member, score, **conditions)],
        write("update", scores, **conditions),
        write("update", scores, count_changed=True, **conditions),
        write("update", scores, count_changed=True),
        write("incr", member, 2),
        write("remove", member, member),
        *popping("pop_min", count),
        *popping("pop_max", count),
    ]


def sorted_set_ranges(rng, by):
    """Return the operations on a range `by` "score" or "member"."""
    bounds = sorted(rng.choices(SCORES if by == "score" else NAMES, k=2), key=order, reverse=rng.random() < 0.1)
    low, high = (None if rng.random() < 0.3 else bound for bound in bounds)
    excluded = {"exclude_low": rng.random() < 0.5, "exclude_high": rng.random() < 0.5}
    reverse, limit, offset = rng.random() < 0.5, rng.choice((None, None, 0, 2, 4)), rng.choice((0, 0, 1, 3))
    return [
        *2 * [read(f"range_by_{by}", low, high, reverse=reverse, limit=limit, offset=offset, **excluded)],
        read("count" if by == "score" else "count_by_member", low, high, **excluded),
        write(f"remove_by_{by}", low, high, **excluded),
    ]


def sorted_set_changes(rng):
    member, reverse, start, stop = rng.choice(NAMES), rng.random() < 0.5, rng.choice(INDICES), rng.choice(INDICES)
    return [
        *sorted_set_writes(rng),
        *sorted_set_ranges(rng, "score"),
        *sorted_set_ranges(rng, "member"),
        read("score", member),
        read("contains", member),
        read("rank", member, reverse=reverse),
        read("top", 4),
        read("range_by_rank", start, stop, reverse=reverse),
        write("remove_by_rank", start, stop, reverse=reverse),
        Change(
            lambda scores: (member in scores, list(scores)),
            lambda model: (model.contains(member), list(dict(model.range_by_rank()))),
            is_method=False,
        ),
    ]


class Kind(NamedTuple):
    """How to open a collection, create its model, and draw operations on both."""

    method: str
    options: dict
    model: type
    changes: Callable

    def open(self, owner, name="c", **options):
        return getattr(owner, self.method)(name, **self.options, **options)

    def new_model(self):
        return self.model(self.model.EMPTY(), CallContext(0))

    def draw(self, rng, count, where=lambda change: True):
        return [rng.choice(list(filter(where, self.changes(rng) + common_changes(rng)))) for _ in range(count)]

    def contents(self, collection):
        """Return all that a blocking collection holds, in the form of its model's `items`."""
        if self.method == "deque":
            return list(collection)
        return dict(collection.range_by_rank()) if self.method == "sorted_set" else collection.copy()


KINDS = {
    "hash": Kind("hash", {}, ModelHash, hash_changes),
    "deque": Kind("deque", {}, ModelDeque, deque_changes),
    "bounded deque": Kind("deque", {"maxlen": 5}, ModelDeque, partial(deque_changes, maxlen=5)),
    "set": Kind("set", {}, ModelSet, set_changes),
    "sorted set": Kind("sorted_set", {}, ModelSortedSet, sorted_set_changes),
}
