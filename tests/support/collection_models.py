"""Random operations on collections, each with its counterpart on Python's own dict, deque or set."""

import collections
import copy
import math
import operator
import re
from collections.abc import Callable
from operator import methodcaller
from typing import NamedTuple

from zkv import TooLarge

NAMES = ["a", "b", "", "é\0", "é", b"a", 1, 2.5, -7]
VALUES = [0, 0.0, 1.5, None, "text", b"", [1, 2], "x" * 300]
SCORES = [0, 1, 1.5, -3, 2**60, math.inf]
INDICES = [None, 0, 1, 3, -1, -2, 50, -50]
LACKING = (KeyError, IndexError, ValueError)
"""The errors of a call that lacks an item, or room for one."""
REJECTIONS = (TypeError, OverflowError)
"""The errors of a call that the node rejects. They stand for WrongType and TooLarge."""


class Change(NamedTuple):
    """An operation as functions of a collection and of its model."""

    call: Callable
    model: Callable
    writes: bool = False
    is_method: bool = True
    """Whether it calls one method, so that it also works with asyncio and in a pipeline."""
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


def order(name):
    return (0 if type(name) is bytes else 1 if type(name) is str else 2), name


def read(model, name, *arguments, **options):
    """Return the call of a method. If `model` is None, the model has the same method."""
    call = methodcaller(name, *arguments, **options)
    return Change(call, model or call)


def write(model, name, *arguments, **options):
    return read(model, name, *arguments, **options)._replace(writes=True)


def blind(model, name, *arguments):
    return write(model, name, *arguments)._replace(is_blind=True)


def syntax(call, model=None):
    """Return an operation that only a blocking collection supports."""
    return Change(call, model or call, is_method=False)


def popping(model, name, count):
    """Return a pop of several items, and one that repeats it until it has as many whatever the size of a page."""

    def repeat(collection):
        popped = []
        while len(popped) < count and (page := getattr(collection, name)(count - len(popped))):
            popped += page
        return popped

    return write(model, name, count)._replace(is_one_page=True), syntax(repeat, model)


def growth(change):
    """Return a function that applies `change` to a model, and returns the number of new items."""

    def apply(model):
        before = len(model)
        change(model)
        return len(model) - before

    return apply


def common_changes(rng):
    return [read(len, "length"), syntax(len), *([write(None, "clear")] if rng.random() < 0.3 else [])]


def hash_changes(rng):
    field, value, fields = rng.choice(NAMES), rng.choice(VALUES), rng.choices(NAMES, k=5)
    items = {name: rng.choice(VALUES) for name in fields}

    def incr(model):
        model[field] = model.get(field, 0) + 2
        return model[field]

    def incr_integer(model):
        old = model.get(field, 0)
        if not re.fullmatch(r"-?[0-9]+(\.0)?", str(old)):
            raise TypeError(old)
        model[field] = int(old) + 2
        return model[field]

    def popitem(model):
        last = max(model, key=order, default=None)
        return last, model.pop(last)

    put_if_absent = write(growth(methodcaller("setdefault", field, value)), "put", field, value, if_absent=True)
    return [
        read(None, "get", field, "default"),
        read(None, "copy"),
        read(lambda model: field in model, "contains", field),
        read(lambda model: [model.get(name, "default") for name in fields], "mget", fields, "default"),
        blind(growth(methodcaller("update", {field: value})), "put", field, value),
        *2 * [blind(growth(methodcaller("update", items)), "update", items)],
        put_if_absent._replace(model=lambda model: bool(put_if_absent.model(model)), is_conditional=True),
        write(None, "setdefault", field, value),
        write(None, "pop", field),
        write(None, "pop", field, "default"),
        write(popitem, "popitem"),
        write(incr, "incr", field, 2),
        write(incr_integer, "incr", field, 2, as_integer=True),
        write(lambda model: len([model.pop(name) for name in {*fields} & {*model}]), "delete", *fields),
        syntax(lambda mapping: operator.setitem(mapping, field, value)),
        syntax(lambda mapping: operator.delitem(mapping, field)),
        syntax(lambda mapping: (field in mapping, dict(mapping.items()), mapping[field])),
        syntax(list, lambda model: sorted(model, key=order)),
    ]


def deque_changes(rng):
    value, values, index = rng.choice(VALUES), rng.choices(VALUES, k=7), rng.choice(INDICES[1:])
    start, stop, step = rng.choice(INDICES), rng.choice(INDICES), rng.choice((None, 2, -1, -3))
    count, most, reverse = rng.choice((1, 2, 5)), rng.choice((None, 0, 1, 2)), rng.random() < 0.5

    def adding(name, *arguments):
        return write(lambda model: getattr(model, name)(*arguments) or len(model), name, *arguments)

    def keep(model, kept):
        removed = len(model) - len(kept)
        model.clear()
        model.extend(kept)
        return removed

    def discard(model):
        found = sorted((at for at, item in enumerate(model) if item == value), reverse=reverse)[:most]
        return keep(model, [item for at, item in enumerate(model) if at not in found])

    return [
        *(adding(name, value)._replace(is_blind=True) for name in ("append", "appendleft")),
        *(adding(name, values)._replace(is_blind=True) for name in 2 * ("extend", "extendleft")),
        *3 * [adding("insert", index, value)],
        write(None, "pop"),
        write(None, "popleft"),
        *popping(lambda model: [model.pop() for _ in range(min(count, len(model)))], "pop_many", count),
        *popping(lambda model: [model.popleft() for _ in range(min(count, len(model)))], "popleft_many", count),
        write(lambda model: operator.setitem(model, index, value), "put", index, value),
        write(None, "remove", value),
        write(discard, "discard", value, most, reverse=reverse),
        write(lambda model: keep(model, list(model)[start:stop]), "trim", start, stop),
        read(operator.itemgetter(index), "get", index),
        read(lambda model: list(model)[start:stop:step], "get", slice(start, stop, step)),
        read(
            lambda model: model.index(value, start or 0, len(model) if stop is None else stop),
            "index",
            value,
            start,
            stop,
        ),
        read(None, "count", value),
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

    def pop(model):
        model.remove(last := max(model, key=order, default=None))
        return last

    return [
        write(growth(methodcaller("add", member)), "add", member),
        *3 * [write(growth(methodcaller("update", members, [member])), "update", members, [member])],
        write(lambda model: -growth(methodcaller("difference_update", members))(model), "discard", *members),
        write(None, "remove", member),
        write(pop, "pop"),
        *popping(lambda model: [pop(model) for _ in range(min(count, len(model)))], "pop_many", count),
        read(None, "copy"),
        read(lambda model: member in model, "contains", member),
        read(lambda model: [name in model for name in members], "contains_many", members),
        syntax(list, lambda model: sorted(model, key=order)),
        syntax(lambda set_: (member in set_, None in set_, set_.isdisjoint(foreign))),
        *2 * [syntax(lambda set_: (combine(set_, foreign), combine(foreign, set_), combine(set_, set_)))],
        *2 * [syntax(lambda set_: (compare(set_, foreign), compare(foreign, set_), compare(set_, set_.copy())))],
        *3 * [syntax(lambda set_: in_place(set_, foreign if binary in ("and_", "sub") else others) is set_)],
        syntax(lambda set_: in_place(set_, set_) is set_),
    ]


def ranked(model, reverse=False):
    return sorted(model.items(), key=lambda item: (item[1], order(item[0])), reverse=reverse)


def removed(model, items):
    return len([model.pop(name) for name, _ in items])


def sorted_set_writes(rng):
    member, score, scores = (
        rng.choice(NAMES),
        rng.choice(SCORES),
        {name: rng.choice(SCORES) for name in rng.sample(NAMES, 5)},
    )
    names = rng.choice(("absent", "present", "greater", "less", "present greater", "present less")).split()
    conditions, count = {f"if_{name}": True for name in names}, rng.choice((1, 2, 5))

    def allowed(model, items):
        def holds(name, before, new):
            if before is None:
                return name != "present"
            return {"absent": False, "present": True, "greater": new > before, "less": new < before}[name]

        return {key: new for key, new in items.items() if all(holds(name, model.get(key), new) for name in names)}

    def add_if(model):
        model.update(items := allowed(model, {member: score}))
        return bool(items)

    def changed(model, items):
        different = items.items() - model.items()
        model.update(items)
        return len(different)

    def incr(model):
        if model.get(member) == math.inf:
            raise OverflowError
        model[member] = model.get(member, 0) + 2
        return model[member]

    def pop(reverse):
        return lambda model: [(name, model.pop(name)) for name, _ in ranked(model, reverse)[:count]]

    return [
        blind(growth(methodcaller("update", {member: score})), "add", member, score),
        *3 * [blind(growth(methodcaller("update", scores)), "update", scores)],
        *2 * [write(add_if, "add", member, score, **conditions)._replace(is_conditional=True)],
        write(growth(lambda model: model.update(allowed(model, scores))), "update", scores, **conditions),
        write(lambda model: changed(model, allowed(model, scores)), "update", scores, count_changed=True, **conditions),
        write(lambda model: changed(model, scores), "update", scores, count_changed=True),
        write(incr, "incr", member, 2),
        write(lambda model: int(model.pop(member, None) is not None), "remove", member, member),
        *popping(pop(False), "pop_min", count),
        *popping(pop(True), "pop_max", count),
    ]


def sorted_set_ranges(rng, by):
    """Return the operations on a range `by` "score" or "member"."""
    bounds, key = (SCORES, lambda score: score) if by == "score" else (NAMES, order)
    low, high = (
        None if rng.random() < 0.3 else bound
        for bound in sorted(rng.choices(bounds, k=2), key=key, reverse=rng.random() < 0.1)
    )
    excluded = {"exclude_low": rng.random() < 0.5, "exclude_high": rng.random() < 0.5}
    above, below = (operator.lt if is_excluded else operator.le for is_excluded in excluded.values())
    reverse, limit, offset = rng.random() < 0.5, rng.choice((None, None, 0, 2, 4)), rng.choice((0, 0, 1, 3))

    def between(model):
        items = ranked(model) if by == "score" else sorted(model.items(), key=lambda item: order(item[0]))
        keyed = [(key(item[by == "score"]), item) for item in items]
        return [
            item
            for at, item in keyed
            if (low is None or above(key(low), at)) and (high is None or below(at, key(high)))
        ]

    def listed(model):
        return between(model)[:: -1 if reverse else 1][offset:][:limit]

    return [
        *2 * [read(listed, f"range_by_{by}", low, high, reverse=reverse, limit=limit, offset=offset, **excluded)],
        read(lambda model: len(between(model)), "count" if by == "score" else "count_by_member", low, high, **excluded),
        write(lambda model: removed(model, between(model)), f"remove_by_{by}", low, high, **excluded),
    ]


def sorted_set_changes(rng):
    member, reverse, start, stop = rng.choice(NAMES), rng.random() < 0.5, rng.choice(INDICES), rng.choice(INDICES)

    def rank(model):
        return ranked(model, reverse).index((member, model[member])) if member in model else None

    def sliced(model):
        return ranked(model, reverse)[start:stop]

    return [
        *sorted_set_writes(rng),
        *sorted_set_ranges(rng, "score"),
        *sorted_set_ranges(rng, "member"),
        read(methodcaller("get", member), "score", member),
        read(lambda model: member in model, "contains", member),
        read(rank, "rank", member, reverse=reverse),
        read(lambda model: ranked(model, True)[:4], "top", 4),
        read(sliced, "range_by_rank", start, stop, reverse=reverse),
        write(lambda model: removed(model, sliced(model)), "remove_by_rank", start, stop, reverse=reverse),
        syntax(
            lambda scores: (member in scores, list(scores)), lambda model: (member in model, [*dict(ranked(model))])
        ),
    ]


class Kind(NamedTuple):
    """How to open a collection, create its model, and draw operations on both."""

    method: str
    options: dict
    empty: object
    changes: Callable

    def open(self, owner, name="c", **options):
        return getattr(owner, self.method)(name, **self.options, **options)

    def new_model(self):
        return copy.copy(self.empty)

    def draw(self, rng, count, where=lambda change: True):
        return [rng.choice(list(filter(where, self.changes(rng) + common_changes(rng)))) for _ in range(count)]

    def contents(self, collection):
        """Return all that a blocking collection holds, in a form that equals its model."""
        if self.method == "deque":
            return collections.deque(collection)
        return dict(collection.range_by_rank()) if self.method == "sorted_set" else collection.copy()


KINDS = {
    "hash": Kind("hash", {}, {}, hash_changes),
    "deque": Kind("deque", {}, collections.deque(), deque_changes),
    "bounded deque": Kind("deque", {"maxlen": 5}, collections.deque(maxlen=5), deque_changes),
    "set": Kind("set", {}, set(), set_changes),
    "sorted set": Kind("sorted_set", {}, {}, sorted_set_changes),
}
