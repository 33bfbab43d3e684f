"""A client still has the map of an earlier cluster, which had another number of shards (SAFETY 2, 53)."""

from dataclasses import replace

import pytest

from tests.scenario.collections.stream_reader import Reader
from tests.scenario.dumps import HOUR_MS
from tests.scenario.harness import S, T
from tests.scenario.transaction_calls import cluster, values
from zkv.client.plans import FetchMap, One
from zkv.client.scans.scan import ScanOperations
from zkv.client.transactions.atomic import execute_atomically
from zkv.core import operations
from zkv.core.protocol.streams import ZERO_ID


class Outdated(Reader):
    """A client whose first map is that of another cluster."""

    def __init__(self, shards):
        super().__init__(cluster())
        current = super()._run(FetchMap(None))
        self.maps = [replace(current, cluster=current.cluster + 1, shards=current.shards[:1] * shards)]

    def _run(self, plan):
        return self.maps.pop() if isinstance(plan, FetchMap) and self.maps else super()._run(plan)


def test_rule_02_first_scan_after_a_change_of_the_shards_finds_all_keys():
    for shards in (1, 7):
        kv = Outdated(shards)
        assert {S, T}.intersection(kv._run(ScanOperations.keys.plan(kv))) == {S, T}


@pytest.mark.parametrize("shards", [1, 3, 1024])
def test_first_transaction_after_a_change_of_the_shards_commits_once(shards):
    kv = Outdated(shards)
    kv._run(execute_atomically(kv, [One(operations.APPEND, key, None, value="er") for key in (S, T)], 5000))
    assert values(kv.bench) == ["older", "older"]


@pytest.mark.parametrize("keeps_claims", [True, False])
@pytest.mark.parametrize("kind", ["queue", "group"])
def test_rule_53_load_keeps_claims_only_on_request(loader, kind, keeps_claims):
    group = [b"g"] * (kind == "group")
    if group:
        loader.call("stream.add", [(b"", number) for number in range(6)], None, 0)
        loader.call("group.create", *group, ZERO_ID, -1, True)
    else:
        loader.call("queue.put", [(b"%d" % number, number, number % 2, 0, 0, False) for number in range(6)])
    takes = (HOUR_MS, None), (HOUR_MS, 1), (1, None)  # held, on the last attempt, and overdue
    verb = "group.take" if group else "queue.take_with_causes"
    claims = [job[:2] for take in takes for job in loader.call(verb, *group, 2, *take)]
    loader.bench.advance(10)
    counts = loader.call(f"{kind}.counts", *group)
    loader.dump()
    loader.restore(is_exact=keeps_claims)
    assert loader.call(f"{kind}.counts", *group) == counts or not keeps_claims
    assert loader.call(f"{kind}.done", *group, claims, False) == [keeps_claims] * 6
