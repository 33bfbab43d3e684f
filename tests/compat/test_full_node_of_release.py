"""What fitted into a node of the last release still fits: nothing is evicted, and writes are accepted."""

import json
import subprocess
import sys

import pytest

from tests.compat.releases import LAST, is_available, source_of
from tests.compat.support import WAIT_S
from tests.process.support import STEADY, environment
from zkv import LocalCluster

pytestmark = pytest.mark.process
NAMESPACES = "shop", "blog", "auth"
FILL = """
import json, sys
from zkv import LocalCluster, OutOfMemory

options, namespaces = json.loads(sys.argv[1])
with LocalCluster(**options) as cluster:
    clients, rounds = [cluster.client(namespace=name, timeout_s=60) for name in namespaces], 0
    clients[0].put("room", bytes(options["memory_limit"] // 40))
    for kv in clients:
        kv.mput({("text", number): "é" * 100 for number in range(50)}, ttl_s=3600)
        kv.hash("hash").update(dict.fromkeys(map(str, range(100)), 1))
        kv.queue("jobs").put_many(range(50))
        kv.stream("events").add_many(range(50))
    try:
        while True:
            for kv in clients:
                kv.mput({f"counter:{rounds}:{number}": number for number in range(50)})
            rounds += 1
    except OutOfMemory:
        clients[0].delete("room")
    print(json.dumps([kv.count() for kv in clients]))
"""
"""Fills a node to 87.5% of its limit. Eviction begins at 88%, and refusals at 90%."""


@pytest.mark.skipif(not is_available(LAST), reason="needs git history")
def test_nearly_full_node_of_a_release_neither_refuses_nor_evicts(tmp_path):
    options = {"nodes": 1, "shards": 16, "memory_limit": 2 * 2**20, "data_dir": str(tmp_path / "data"), **STEADY}
    line = [sys.executable, "-P", "-c", FILL, json.dumps([options, NAMESPACES])]
    variables = environment(PYTHONPATH=str(source_of(LAST)))
    counts = json.loads(subprocess.check_output(line, env=variables, timeout=3 * WAIT_S))
    assert min(counts) > 2000

    for added, eviction in enumerate(("none", "lru"), 1):
        with LocalCluster(**options, eviction=eviction) as cluster:
            for name, count in zip(NAMESPACES, counts, strict=True):
                with cluster.client(namespace=name, timeout_s=WAIT_S) as kv:
                    kv.put(eviction, 1)
                    assert kv.count() == count + added
