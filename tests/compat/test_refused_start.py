"""Data on which release 0.1 was started in vain still opens with the options that its cluster had."""

import json

import pytest

from zkv import LocalCluster
from zkv.launcher.files.datadir import previous_cluster
from zkv.runtime.transport.secret import Secret, write_secrets

pytestmark = [pytest.mark.process, pytest.mark.every_commit]


def leave_traces_of_refused_start(data):
    """Write the default plan of release 0.1, and the directory of a node that never joined a cluster."""
    members = {f"server{number}": ["", None, None] for number in (1, 2, 3)}
    plan = {"replicas": 2, "settings": {}, "durability": "process", "zones": [], "weights": [], "secure": False}
    (data / "plan.json").write_text(json.dumps(plan | {"secret": "", "members": members}))
    (data / "server3").mkdir()
    (data / "server3/format").write_text("zkv node log 2\n")
    (data / "server3/00000001.log").write_bytes(bytes(16))


def test_plan_overwritten_by_refused_old_start_is_rebuilt(tmp_path):
    data, secret = tmp_path / "data", tmp_path / "my.secret"
    write_secrets(str(secret), [Secret.new()], replace=False)
    options = {"shards": 8, "zones": ["a", "b"], "weights": [1, 2], "memory_limit": "64MiB", "secret": secret}
    with LocalCluster(2, 2, data_dir=data, **options) as cluster, cluster.client() as kv:
        kv.put("key", 1)
    before = previous_cluster(str(data))
    del before["options"], before["given"], before["is_copy"]  # only the overwritten plan had these
    leave_traces_of_refused_start(data)
    assert previous_cluster(str(data)) == before
    with LocalCluster(data_dir=data) as cluster, cluster.client() as kv:
        assert (kv.get("key"), cluster.secret) == (1, str(secret))
    assert previous_cluster(str(data)).items() >= before.items()
