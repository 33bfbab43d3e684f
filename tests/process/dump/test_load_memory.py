"""A nearly full node stays within the sizing formula while a load overwrites all of its keys."""

import os
import platform

import pytest

from tests.process.support import STEADY, WAIT_S, succeed
from tests.support.memory_workloads import ENTRY_BYTES, peak_bytes
from zkv import LocalCluster
from zkv.core.settings import ClusterSettings
from zkv.runtime.node.resident_memory import MIB, overhead_bytes

pytestmark = [
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the bound holds on Linux with glibc"),
]

LIMIT_BYTES = 200 * MIB
HASHES = 24
"""The node has room for a second copy of one of them."""


@pytest.mark.parametrize(("is_hash", "value_bytes"), [(True, 8000), (False, 1_000_000), (False, 8_000_000)])
def test_load_over_a_nearly_full_node_stays_within_the_formula(tmp_path, is_hash, value_bytes):
    file, count = str(tmp_path / "file.zkv"), int(0.84 * LIMIT_BYTES / (value_bytes + ENTRY_BYTES))
    options = {"nodes": 2, "replicas": 2, "shards": 16, "memory_limit": LIMIT_BYTES, "data_dir": tmp_path / "data"}
    with LocalCluster(**options, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        value, at_once = os.urandom(value_bytes), max(1, MIB // value_bytes)
        for first in range(0, count, at_once):
            items = {f"key {number}": value for number in range(first, min(count, first + at_once))}
            (kv.hash(f"large {first * HASHES // count}").update if is_hash else kv.mput)(items)
        succeed("admin", "dump", file, "--manager", cluster.manager)
        succeed("admin", "load", file, "--yes", "--manager", cluster.manager)
        assert (sum(len(kv.hash(f"large {at}")) for at in range(HASHES)) if is_hash else kv.count()) == count
        peak = max(peak_bytes(node["pid"]) for node in cluster.status()["nodes"])
    assert 0.84 * LIMIT_BYTES < peak <= LIMIT_BYTES + overhead_bytes(LIMIT_BYTES, ClusterSettings().history_bytes)
