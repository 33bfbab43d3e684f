"""A flush keeps later puts if either its client or its cluster runs release 0.6."""

import json
import os
import subprocess
import sys

import pytest

from tests.compat.releases import is_available, source_of
from tests.compat.test_upgrade import launch
from tests.process.support import STEADY, WAIT_S, as_flags
from zkv import LocalCluster

OLD = "e4306bde"
pytestmark = [pytest.mark.process, pytest.mark.skipif(not is_available(OLD), reason="needs git history")]

# `progress` writes between the two prefixes of the empty tuple, of which the second is listed only afterwards.
PROGRAM = """
import sys, time
from zkv import Client

with Client(sys.argv[1], timeout_s=float(sys.argv[2])) as kv:
    keys = [("text", 1), (b"bytes", 1)]
    kv.mput(dict.fromkeys(keys, "old"))
    streams = [kv.stream((partition, "stream"), max_age_s=3) for partition in ("text", b"bytes")]
    for stream in streams:
        stream.add("trimmed")
    time.sleep(2)
    for stream in streams:
        stream.add("old")
    calls = []

    def write_once(deleted):
        if not calls:
            kv.mput(dict.fromkeys(keys, "new"))
            while any(len(stream.read()) > 1 for stream in streams):
                time.sleep(0.05)
        calls.append(deleted)

    kv.flush((), progress=write_once)
    assert kv.mget(keys) == ["new", "new"]
    assert kv.count(()) == 2
"""


def flush_beside_writes(manager, tmp_path, **environment):
    command = [sys.executable, "-c", PROGRAM, manager, str(WAIT_S)]
    done = subprocess.run(command, env=os.environ | environment, cwd=tmp_path, capture_output=True, timeout=3 * WAIT_S)
    assert done.returncode == 0, done.stderr.decode()


def test_client_of_the_release_flushes_todays_cluster(tmp_path):
    with LocalCluster(nodes=1, shards=2, **STEADY) as cluster:
        flush_beside_writes(cluster.manager, tmp_path, PYTHONPATH=str(source_of(OLD)))


def test_todays_client_flushes_a_cluster_of_the_release(tmp_path):
    old = source_of(OLD)
    run_dir = f"--run-dir={tmp_path / 'run'}"
    launch(old, "start", "--nodes=1", "--rep=1", "--shards=2", "--port=0", "--detach", *as_flags(STEADY), run_dir)
    try:
        flush_beside_writes(json.loads(launch(old, "status", "--json", run_dir))["manager"]["endpoint"], tmp_path)
    finally:
        launch(old, "stop", "--yes", run_dir)
