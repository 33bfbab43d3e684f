"""Released nodes ignore the release of a client's results, whether it comes from the client or from a primary."""

import json
import subprocess
import sys

import pytest

from tests.compat import releases
from tests.compat.test_upgrade import launch
from tests.process.support import STEADY, WAIT_S, as_flags, environment
from zkv import Client
from zkv.core.client.routing import LARGE_RESULTS_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.messages import NoOpResultsPart, packed_parts
from zkv.runtime.client import sync_connection

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not releases.is_available("af4916d"), reason="needs git history and click 8.4"),
]

BACKUP = """
import sys
from {module} import Backup, read_parts
(part,) = read_parts(sys.stdin.buffer.read())
Backup.{handler}(None, None, part)  # any use of the backup or its stream would raise
"""


@pytest.mark.parametrize(
    ("commit", "module", "handler"),
    [
        ("af4916d", "zkv.core.node.backup", "_take_answers"),
        ("e55a988b", "zkv.core.node.replication.backup", "_apply_results"),
    ],
)
def test_old_backup_ignores_a_release(commit, module, handler):
    program = BACKUP.format(module=module, handler=handler)
    env = environment(PYTHONPATH=str(releases.source_of(commit)))
    body = packed_parts([NoOpResultsPart(2**40, 0, 5, (), (), b"", (), ())])
    frame = wire.encode_header(wire.BATCH, 1, 2, 3, 4) + wire.STREAM.pack(1, 0) + body
    done = subprocess.run([sys.executable, "-P", "-c", program], env=env, input=frame, capture_output=True)
    assert done.returncode == 0, done.stderr


def test_old_node_confirms_a_release_and_keeps_serving(tmp_path, monkeypatch):
    monkeypatch.setattr(sync_connection, "RELEASE_WAIT_MS", 1000 * WAIT_S)
    old, run_dir = releases.source_of("af4916d"), f"--run-dir={tmp_path / 'run'}"
    launch(old, "start", "--nodes=1", "--rep=1", "--shards=4", "--port=0", "--detach", *as_flags(STEADY), run_dir)
    try:
        manager = json.loads(launch(old, "status", "--json", run_dir))["manager"]["endpoint"]
        with Client(manager, WAIT_S) as kv:
            kv.put("a", bytes(LARGE_RESULTS_BYTES))
            assert len(kv.getset("a", 1)) == LARGE_RESULTS_BYTES
            assert kv.incr("a") == 2
            core = kv._connection.core
        assert core.releases.unconfirmed == {}
    finally:
        launch(old, "stop", "--yes", run_dir)
