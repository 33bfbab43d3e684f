"""All keys of a namespace in braces are in one shard (SAFETY 59), so a transaction there is one replicated write."""

import pytest

from tests.scenario.harness import S2
from tests.scenario.transaction_calls import Runner, cluster
from zkv.client.namespaces import stored_key
from zkv.core import operations
from zkv.core.keys import pack_tuple
from zkv.core.protocol import wire
from zkv.core.shardmap import shard_of_namespace

IN_S, IN_T = (next(f"{{{tag}}}" for tag in "abcdefgh" if shard_of_namespace(f"{{{tag}}}", 2) == n) for n in (0, 1))


def place_order(tx):
    for number in range(20):
        tx.put(f"order:{number}", "new")
    tx.put(("orders", 1), "new")
    tx.hash("stock").update({"lamp": 3})


def test_transaction_is_one_step_and_one_replicated_batch():
    bench = cluster()
    runner = Runner(bench)
    runner.namespace = IN_S
    bench.trace.clear()
    runner.transact(place_order)
    bench.advance(100)
    assert runner.sent == [operations.ATOMIC]
    assert [line for line in bench.trace if line.endswith(" BATCH")] == ["P -> B BATCH"]
    assert bench.held_by("B", stored_key(IN_S, "order:19"))[1] == "new"


@pytest.mark.parametrize("key", ["key", b"key", pack_tuple(("p", 1))], ids=["str", "bytes", "tuple"])
@pytest.mark.parametrize(
    ("op", "value"),
    [(operations.PUT, "new"), (operations.COLLECTION, wire.pack(("hash.setdefault", b"a", 1)))],
    ids=["put", "collection"],
)
def test_key_in_a_wrong_shard_is_refused_even_after_a_key_in_the_right_one(key, op, value):
    bench, stored = cluster(), stored_key(IN_T, key)
    first = S2 if isinstance(key, str) else S2.encode()
    assert bench.op(op, "P", [first, stored], [value] * 2, shards=[0, 0]).status != "OK"
    assert not any(stored in table for table in bench.node("P").state.storage.store.tables)
    assert bench.op(op, "P", [first, stored_key(IN_S, key)], [value] * 2, shards=[0, 0]).statuses == ["OK", "OK"]
