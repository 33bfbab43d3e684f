"""`flush --save` and `load` work in clusters of earlier releases, whose managers know no events for them."""

import json

import pytest

from tests.compat.releases import RELEASES, is_available, source_of
from tests.compat.test_upgrade import launch
from tests.process.support import STEADY, WAIT_S, as_flags, run, succeed
from zkv import Client

pytestmark = pytest.mark.process


@pytest.mark.parametrize("release", RELEASES[2:])
def test_flush_is_saved_and_undone_in_cluster_of_release(release, tmp_path):
    if not is_available(release):
        pytest.skip("needs git history and click 8.4")
    old, run_dir, file = source_of(release), f"--run-dir={tmp_path / 'run'}", str(tmp_path / "file.zkv")
    launch(old, "start", "--nodes=1", "--rep=1", "--shards=4", "--port=0", "--detach", *as_flags(STEADY), run_dir)
    try:
        manager = json.loads(launch(old, "status", "--json", run_dir))["manager"]["endpoint"]
        options = "--yes", "--json", "--manager", manager, "--timeout", str(WAIT_S)
        with Client(manager, timeout_s=WAIT_S) as kv:
            kv.put("color", "green"), kv.queue("mail").put("old")
            assert json.loads(succeed("client", "flush", "--all", "--save", file, *options))["deleted"] == 2
            kv.queue("mail").put_many(["new 1", "new 2"])
            result = json.loads(succeed("admin", "load", file, *options))
            assert (result["created"], result["overwritten"], kv.get("color")) == (1, 1, "green")
            assert [(each["kind"], each["length"]) for each in result["queues_and_streams"]] == [("queue", 2)]
        with Client(manager, namespace="shop", timeout_s=WAIT_S) as shop:
            (line := shop.deque("line")).extend(range(3000)), shop.touch("line", 1000)
            for program, save, restore, *flags in (
                ("admin", "dump", "load"),
                ("client", "export", "import", "--namespace=shop"),
            ):
                assert run(program, save, f"{file}.{save}", *flags, *options[1:]).returncode == 0
                line.append("newer")
                succeed(program, restore, f"{file}.{save}", *flags, *options[1:])
                assert (list(line), shop.ttl("line") <= 1001) == (list(range(3000)), True)
    finally:
        launch(old, "stop", "--yes", run_dir)
