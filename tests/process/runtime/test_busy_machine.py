"""A cluster with the default timers keeps serving while other processes use every core."""

import os
import sys

import pytest

from tests.process.support import WAIT_S
from tests.support.processes import Children

pytestmark = [pytest.mark.process, pytest.mark.slow]
BATCHES = 300
BURNER = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: pass"


def test_no_call_fails_and_no_write_is_lost_on_a_busy_machine(local_cluster):
    cluster = local_cluster(5, 3)
    written = {}
    with cluster.client(timeout_s=WAIT_S) as kv, Children() as children:
        for number in range(2 * (os.cpu_count() or 1)):
            children.start(f"burner{number}", [sys.executable, "-c", BURNER])
        for number in range(BATCHES):
            batch = {f"{number % 100}:{place}": number for place in range(200)}
            kv.mput(batch)
            assert kv.mget(list(batch)) == list(batch.values())
            written |= batch
        assert kv.mget(list(written)) == list(written.values())
    assert [node["state"] for node in cluster.wait_healthy()["nodes"]] == ["up"] * 5
