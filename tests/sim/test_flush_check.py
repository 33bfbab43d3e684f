"""The simulator's check of flushes accepts the right outcome, and detects both kinds of wrong ones."""

from contextlib import nullcontext

import pytest

from tests.checkers.serializability import OK
from tests.checkers.violations import Violation
from tests.sim.test_model import Script
from tests.simulator.transactions.history import SeenFlush
from zkv.client.plans import One
from zkv.core import operations

KEY = b"cell0"


def update(tx):
    yield from tx.get(KEY)
    tx.put(KEY, "update")


def put(tx):
    tx.put(KEY, "put")
    yield from ()


@pytest.mark.parametrize(
    ("writes", "is_deleted", "is_complete", "is_right"),
    [
        ([], True, True, True),
        ([], False, True, False),
        ([], False, False, False),
        ([update], True, True, True),
        ([update], False, True, False),
        ([update], False, False, True),
        ([put], False, True, True),
        ([put], True, True, False),
        ([put, update], False, True, True),
        ([put, update], True, False, False),
    ],
)
def test_flush_must_delete_an_updated_key_and_keep_one_that_was_put(writes, is_deleted, is_complete, is_right):
    script = Script()
    actions = script.workload.actions
    deletes = []

    def delete():
        version = yield One(operations.DELETE, KEY, lambda reply, _: reply.version)
        deletes.append((KEY, version))

    script.run(plan for plan in [One(operations.PUT, KEY, lambda *_: None, value="old")])
    seen = actions.begin(script.client)
    begun_moment = actions.timeline.moment
    for write in writes:
        script.run(actions.transact(script.client, write, 1.0))
    if is_deleted:
        script.run(delete())
    seen.scan = SeenFlush(b"cell", begun_moment, deletes, is_complete)
    actions.end(seen, OK)
    with nullcontext() if is_right else pytest.raises(Violation, match="SeenFlush"):
        script.check()
