"""Clients of earlier releases scan and watch a cluster that has every kind of collection."""

import ast
import os
import subprocess
import sys

import pytest

from tests.compat.releases import is_available, source_of
from tests.process.support import WAIT_S, cluster_of_module, succeed
from zkv import CollectionInfo
from zkv.core.protocol.collections import DEQUE, KIND_NAMES
from zkv.transfer.exporting import scan_records

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not is_available("af4916d"), reason="needs git history and click 8.4"),
]

CREATE = {
    "hash": lambda kv: kv.hash("hash").put("field", 1),
    "deque": lambda kv: kv.deque("deque").append(1),
    "sorted set": lambda kv: kv.sorted_set("sorted set").add("member", 1),
    "queue": lambda kv: kv.queue("queue").put(1),
}
PLAIN = {"tuple": ("hash", 1), "text": "text"}
PROGRAM = """
import sys, zkv
assert zkv.__file__.startswith(sys.argv[2])
with zkv.Client(sys.argv[1], timeout_s=60) as kv, kv.watch("") as events:
    print("watching", flush=True)
    watched = [next(events).value for _ in range(int(sys.argv[3]))]
    scanned = [entry.value for entry in kv.scan() if entry.value != 0]
    print([sorted(map(repr, values)) for values in (watched, scanned)])
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, shards=1) as cluster:
        yield cluster


@pytest.fixture(params=[0, 3000], ids=["one request", "pages"])
def kv(cluster, request):
    with cluster.client(timeout_s=60) as kv:
        kv._flush_all()
        kv.mput({f"filler{number}": 0 for number in range(request.param)})
        yield kv


def fill(kv):
    assert set(CREATE) == set(KIND_NAMES.values()), "add the new kind to this test"
    kv.mput(PLAIN)
    for create in CREATE.values():
        create(kv)


def seen_by(commit, cluster, kv):
    """Fill the cluster, and return the `repr` of the values that a watch and a scan of a release show."""
    source = str(source_of(commit))
    command = [sys.executable, "-P", "-c", PROGRAM, cluster.manager, source, str(len(PLAIN) + len(CREATE))]
    with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": source}, stdout=subprocess.PIPE, text=True) as old:
        try:
            assert old.stdout.readline() == "watching\n"
            fill(kv)
            return ast.literal_eval(old.communicate(timeout=WAIT_S)[0])
        finally:
            old.kill()


def shown_as(make):
    return sorted(map(repr, [*PLAIN.values(), *(make((kind, 1)) for kind in CREATE)]))


def test_release_0_1_sees_tuples_once_the_operator_has_named_it(cluster, kv):
    succeed("admin", "set", "--oldest-client", "0.1", "--manager", cluster.manager)
    assert seen_by("af4916d", cluster, kv) == [shown_as(tuple)] * 2


def test_release_0_2_sees_collections_by_default(cluster, kv):
    succeed("admin", "set", "--oldest-client", "0.2", "--manager", cluster.manager)
    assert seen_by("e55a988b", cluster, kv) == [shown_as(CollectionInfo._make)] * 2


def test_this_release_sees_collections_beside_release_0_1(cluster, kv):
    succeed("admin", "set", "--oldest-client", "0.1", "--manager", cluster.manager)
    with kv.watch("") as events:
        fill(kv)
        watched = [next(events).value for _ in range(len(PLAIN) + len(CREATE))]
    for values in (watched, [entry.value for entry in kv.scan() if entry.value != 0]):
        assert sorted(map(repr, values)) == shown_as(CollectionInfo._make)
    assert [record.value.kind for record in scan_records(kv, "deque")] == [DEQUE]
