"""Scenarios for mutations of replication that no other directed scenario detects."""

from collections import deque
from dataclasses import replace

from tests.scenario.harness import Bench, S
from zkv.core import operations


def test_put_with_an_outdated_version_is_not_applied():
    """Client x writes a key, y overwrites it, and x then attempts a compare-and-swap with its own version."""
    bench = Bench(s="PB", t="PB")
    first = bench.put("P", S, "one", client="x")
    bench.put("P", S, "two", client="y")
    swap = bench.op(operations.PUT_IF_VERSION, "P", [S], ["three"], operands=[first.version], client="x")
    assert (swap.status, bench.get("P", S).value) == ("UNMET", "two")


def test_expired_lease_is_regained_over_a_slow_link():
    """P's lease expires. From then on every grant takes 450 ms, less than a lease, while P repeats its request."""
    bench = Bench(s="PB", t="PB")
    lost = bench.drop("B", "P", "GRANT")
    bench.advance(700)
    assert not bench.serves("P", "s")
    bench.heal(lost)
    grants = bench.hold("B", "P", "GRANT")
    in_flight = deque()
    for _ in range(200):
        bench.advance(10)
        in_flight.extend((bench.now_ms + 450, frame) for frame in grants.held)
        grants.held.clear()
        while in_flight and in_flight[0][0] <= bench.now_ms:
            bench.replay(in_flight.popleft()[1])
    assert bench.get("P", S).status == "OK"


def test_streams_continue_after_a_map_of_another_timeline():
    """N replicates to B, loses its shards, and alone learns map 3. A manager that never knew that map makes N a learner
    and then the primary. B still has its position in N's stream, and would skip batches that reused old numbers."""
    bench = Bench(s="NB", t="NB", others="P")
    for value in range(20):
        assert bench.put("N", S, value).status == "OK"
    bench.change(s="B", t="B")
    bench.advance(100)
    known = bench.map
    bench.decide()
    bench.tell("N")
    bench.map = replace(known, version=100)

    def change_in_new_timeline(replicas):
        bench.decide(s=replicas, t=replicas)
        bench.map = replace(bench.map, timelines=(*known.timelines, known.version, 100))
        bench.tell("N", "B", "P")
        bench.advance(1000)

    change_in_new_timeline("B+N")
    assert bench.filled == {"s": {"N"}, "t": {"N"}}
    change_in_new_timeline("NB")
    write = bench.put("N", S, "new")
    assert write.status == "OK"
    assert bench.held_by("B", S) == (write.version, "new", 0)
