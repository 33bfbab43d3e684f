"""What this client's newer operations do on a cluster of release 0.1, and what its clients see of namespaces."""

import json
import subprocess
import sys

import pytest

from tests.compat import releases
from tests.compat.test_upgrade import launch
from tests.process.support import STEADY, WAIT_S, as_flags, environment
from zkv import Client, LocalCluster, Unsupported

OLD = "af4916d"
pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not releases.is_available(OLD), reason="needs git history and click 8.4"),
]


def test_old_cluster_refuses_incr_options_and_serves_update_and_namespaces(tmp_path):
    old, run_dir = releases.source_of(OLD), f"--run-dir={tmp_path / 'run'}"
    launch(old, "start", "--nodes=1", "--rep=1", "--shards=4", "--port=0", "--detach", *as_flags(STEADY), run_dir)
    try:
        manager = json.loads(launch(old, "status", "--json", run_dir))["manager"]["endpoint"]
        with Client(manager, WAIT_S) as kv, Client(manager, WAIT_S, namespace="shop") as shop:
            for options in ({"ttl_s": 60}, {"if_present": True}):
                with pytest.raises(Unsupported) as caught:
                    kv.incr("a", **options)
                assert not caught.value.outcome_unknown
                pipeline = kv.pipeline()
                pipeline.incr("a")
                pipeline.incr("a", **options)
                with pytest.raises(Unsupported):
                    pipeline.execute()
            assert kv.incr("a") == 1
            for client in kv, shop:
                with pytest.raises(Unsupported):
                    client.put(("a", 1), 1)
                with pytest.raises(Unsupported):
                    client.mget(["a", ("a", 1)])
                assert (client.keys(()), client.count(("a",))) == ([], 0)

            with kv.watch() as events:
                shop.put("a", 10, ttl_s=600)
                assert (shop.update("a", lambda value: value + 1), kv.incr("a")) == (11, 2)
                assert events.poll(WAIT_S)[:3] == ("put", "a", 2)
            assert 0 < shop.ttl("a") <= 600
            assert (kv.keys(), kv.count(), shop.count(), kv._count_all()) == (["a"], 1, 1, 2)
            assert (kv.flush(), shop.get("a")) == (1, 11)
    finally:
        launch(old, "stop", "--yes", run_dir)


def test_old_client_neither_lists_nor_flushes_namespaces():
    env = environment(PYTHONPATH=str(releases.source_of(OLD)))
    program = "import sys, zkv\nwith zkv.Client(sys.argv[1], 60) as kv: print(kv.keys(), kv.count(), kv.flush())"
    with (
        LocalCluster(nodes=1, shards=4, **STEADY) as cluster,
        cluster.client() as kv,
        cluster.client(namespace="shop") as shop,
    ):
        kv.put("plain", 1)
        shop.put("a", 1)
        done = subprocess.run([sys.executable, "-P", "-c", program, cluster.manager], env=env, capture_output=True)
        assert (done.stdout, shop.get("a")) == (b"['plain'] 1 1\n", 1)
