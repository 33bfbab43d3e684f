"""Tests that a node's steps stay short under any load.

Heartbeats, leases and acknowledgements must be sent in time, and small requests must not wait behind large ones.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.scenario.harness import Bench, S
from tests.scenario.managed_cluster import ManagedCluster
from tests.scenario.requests.workload import Workload
from tests.simulator.bandwidth import ThrottledNetwork
from tests.simulator.cpu_model import BufferedNetwork, CpuScheduler, TimedNode
from tests.simulator.processes import ClientProcess, SimulatedProcess
from zkv.core.client import routing
from zkv.core.node.requests import fair_queue
from zkv.core.protocol import wire

SLOWNESS = 64
"""Factor by which operations are slowed and batches are shrunk. This gives the same load with less to simulate."""


class BusyTown(ManagedCluster):
    """A cluster whose nodes and manager share two processors. Each client has its own."""

    node_class = TimedNode

    def __init__(self, **settings: Any) -> None:
        self.processors: CpuScheduler | None = None
        super().__init__(**settings)
        self.network = BufferedNetwork(self.clock, self.rng, self._deliver)
        self.processors = CpuScheduler(2, self.clock, self.network, super().step_process, SLOWNESS)

    def step_process(self, process: SimulatedProcess) -> None:
        if self.processors is None or isinstance(process, ClientProcess):
            super().step_process(process)
        else:
            self.processors.request_step(process)


@pytest.mark.parametrize("clients", [24, *(pytest.param(more, marks=pytest.mark.slow) for more in (64, 200))])
def test_large_batches_delay_neither_heartbeats_nor_small_gets(clients: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """With 16,000 keys per call and all nodes busy, no node is suspected, no call fails and small gets stay fast."""
    monkeypatch.setattr(routing, "BATCH_OPS", routing.BATCH_OPS // SLOWNESS)
    monkeypatch.setattr(wire, "SMALL_BYTES", 200)
    managed = BusyTown(nodes=3, replicas=2, shards=16)
    managed.form()
    reader, log = managed.client("reader"), managed.manager.core.log
    managed.get(reader, ["k"])
    before, seen = managed.manager.core.map, len(log.after(0, 1000))
    small = Workload(managed, duration_ms=1000.0 if clients < 200 else 4000.0)
    small.get(reader, "k", every_ms=10.0)
    managed.advance(200.0)
    large = Workload(managed, duration_ms=500.0)
    for number in range(clients):
        keys = [f"key:{number * 16_000 + place:012d}" for place in range(16_000 // SLOWNESS)]
        large.put(managed.client(f"client{number}"), keys, bytes(16))
    large.finish()
    small.finish()
    assert large.counts["failed"] == small.counts["failed"] == 0
    assert sorted(small.took_ms)[int(0.99 * small.counts["done"]) - 1] < 100.0
    assert log.after(0, 1000)[seen:] == []
    assert managed.manager.core.map is before


def test_saturated_network_drops_no_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients write more than the 10 Mbit/s links of the nodes can replicate. Leases must not queue behind batches."""
    monkeypatch.setattr(ThrottledNetwork, "bytes_per_ms", 1250.0)
    managed = ManagedCluster(nodes=5, replicas=3, shards=16, scatter_width=4)
    monkeypatch.setattr(managed.recorder, "record_call", lambda *_: None)
    managed.form()
    before = managed.manager.core.map
    managed.network = ThrottledNetwork(managed.clock, managed.rng, managed._deliver)
    writes = Workload(managed, duration_ms=1500.0)
    for number in range(80):
        writes.put(managed.client(f"client{number}"), [f"k{number}"], bytes(20_000))
    writes.finish()
    assert writes.counts["failed"] == 0
    assert managed.manager.core.map is before


def test_rule_25_refusal_for_full_queue_is_definite() -> None:
    """A duplicate of the request that arrives after the refusal must not be executed."""
    bench = Bench(s="PB", t="PB")
    requests = bench.hold("x", "P", "REQUEST")
    bench.advance(1)
    refused = bench.put("P", S, "one")
    assert requests.held
    copy = requests.held[0]
    with pytest.MonkeyPatch.context() as full:
        full.setattr(fair_queue, "STEP_MS", float("-inf"))
        full.setattr(fair_queue, "WAITING_BYTES", 0)
        bench.heal(requests)
    assert refused.status == "BUSY"
    bench.replay(copy)
    assert bench.held_by("P", S) is None
    assert bench.again(refused, "P").status == "OK"
