"""Dumps and loads succeed over slow links. Random seeds require their success only on a fast network."""

import pytest

from tests.simulator.checks.write_ledger import WriteLedger
from tests.simulator.cluster import SimCluster
from tests.simulator.processes import ClientProcess
from tests.simulator.variants.dump_clients import SimulatedDump, SimulatedLoad, entries_of, with_key_prefix
from zkv.core import operations
from zkv.core.settings import ClusterSettings


@pytest.mark.parametrize("latency_ms", [(20.0, 35.0), (175.0, 190.0)])
def test_dump_and_load_succeed_at_their_first_attempt(latency_ms):
    sim, outcomes = SimCluster(1, ClusterSettings(nodes=3, replicas=2, shards=4)), []
    sim.ledger = WriteLedger()
    keys = [f"key{number}" for number in range(20)]
    client = sim.processes["client"] = ClientProcess(sim, "client", subscribed=True)
    client.submit(operations.PUT, keys, keys, 2000.0, ([], None))
    sim.run(2000.0)
    sim.network.latency_ms = latency_ms
    dump = SimulatedDump(sim, "client-dump", sim.rng, 2, outcomes.append)
    sim.run(12_000.0)
    assert outcomes == [True]
    assert entries_of(dump.data) == {key: (key, 0) for key in keys}
    SimulatedLoad(sim, "client-load", with_key_prefix(sim, dump.data, "loaded:"), 4096, outcomes.append)
    sim.run(22_000.0)
    assert outcomes == [True, True]
