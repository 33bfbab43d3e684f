"""The allowances that the manager derives from the primaries' reports (SAFETY 60)."""

from types import SimpleNamespace

from zkv.core.manager.quotas.allocator import Allocator
from zkv.core.protocol.messages import QuotaReport
from zkv.core.quotas import Change, Policy, PolicyTable, Usage


def test_no_allowance_rises_while_the_primaries_may_hold_more_than_the_quota():
    table = PolicyTable({"cache": Change("cache", 1, Policy(2000, "lru"))})
    shard_map = SimpleNamespace(version=1, shards=[SimpleNamespace(primary=boot) for boot in (1, 2)])
    allocator = Allocator(shard_map, None, lambda: table)
    for boot, used_bytes, allowed_bytes in [(1, 476, 180), (2, 1062, 1820)]:
        usage = Usage(1, 5, used_bytes, allowed_bytes, 0, 0)
        allocator.record(boot, 1, QuotaReport(table.digest, 1, 0, *zip(usage)), 0.0)
    messages = allocator.take_allowances({}, "none", 0.0)
    assert messages[1].allowed_bytes[0] == 180
    assert messages[2].allowed_bytes[0] < 1820
