"""A start of release 0.1 on upgraded data is refused, and must not change what the next start does."""

import os
import subprocess
import sys

import pytest

from tests.compat.releases import is_available, source_of
from zkv import LocalCluster
from zkv.launcher.files.datadir import previous_cluster
from zkv.runtime.transport.secret import Secret, write_secrets

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not is_available("af4916d"), reason="needs git history and click 8.4"),
]


def test_plan_overwritten_by_refused_old_start_is_rebuilt(tmp_path):
    data, secret = tmp_path / "data", tmp_path / "my.secret"
    write_secrets(str(secret), [Secret.new()], replace=False)
    options = {"shards": 8, "zones": ["a", "b"], "weights": [1, 2], "memory_limit": "64MiB", "secret": secret}
    with LocalCluster(2, 2, data_dir=data, **options) as cluster, cluster.client() as kv:
        kv.put("key", 1)
    before = previous_cluster(str(data))
    del before["options"], before["is_copy"]
    flags = ["--port=0", f"--run-dir={tmp_path / 'run'}", f"--data-dir={data}"]
    old = os.environ | {"PYTHONPATH": str(source_of("af4916d"))}
    command = [sys.executable, "-P", "-m", "zkv.cli.launch", "start", *flags]
    assert subprocess.run(command, env=old, capture_output=True, timeout=60).returncode in (2, 3)
    assert "version" not in (data / "plan.json").read_text()
    assert previous_cluster(str(data)) == before
    with LocalCluster(data_dir=data) as cluster, cluster.client() as kv:
        assert (kv.get("key"), cluster.secret) == (1, str(secret))
    assert previous_cluster(str(data)).items() >= before.items()
