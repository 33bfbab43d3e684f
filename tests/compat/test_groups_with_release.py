"""Consumer groups beside the commands, the clients and the nodes of release 0.3, which knows none."""

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.compat.releases import is_available, source_of
from tests.compat.support import server
from tests.compat.test_manager_state import ANY_PORT
from tests.compat.test_one_shard_with_release import RELEASE, old_cli
from tests.compat.test_users_with_release import running
from tests.process.support import STEADY, WAIT_S, as_flags, invoke
from tests.support.collections import JOBS
from tests.support.grouped_streams import CAUSE, IDLE, caller, fill_groups, state_of
from zkv import Client, LocalCluster
from zkv.core.protocol.groups import GroupCounts

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not is_available(RELEASE), reason="needs git history and click 8.4"),
]
OLD_PROGRAM = """
import sys, zkv
with zkv.Client(sys.argv[1], 60) as kv:
    stream = kv.stream("s")
    print(zkv.__version__, len(list(stream)), stream.follow(from_start=True).poll(60).value, stream.trim(390))
"""


def command(manager, *arguments, status=0):
    result = invoke(*arguments, ZKV_MANAGER=manager, ZKV_TIMEOUT="30")
    assert (result.exit_code == 0) == (status == 0), result.stderr
    return result


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """A directory with a dump and an export of data that needs no groups, and the same of a stream with groups."""
    directory = tmp_path_factory.mktemp("files")
    with LocalCluster(nodes=1, shards=2, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:

        def save(name):
            command(cluster.manager, "admin", "dump", str(directory / f"{name}.zkv"))
            command(cluster.manager, "client", "export", str(directory / f"{name}.jsonl"))

        kv.put("plain", 1)
        kv.stream("trimmed", maxlen=2).add_many(range(5))
        caller(kv, JOBS)("queue.put_with_causes", [[b"failed", 1, 0, 0, 5, True, CAUSE]])
        save("without")
        fill_groups(caller(kv))
        save("with")
        yield directory, kv


def test_old_commands_and_clients_do_not_misread_groups(files):
    (directory, kv), do = files, caller(files[1])
    flags, before = (f"--manager={kv.manager}", f"--timeout={WAIT_S}"), state_of(do)
    assert "newer zkv" in old_cli("admin", "load", directory / "with.zkv", "--yes", *flags, status=None).stderr
    old_cli("admin", "dump", directory / "old.zkv", *flags)
    kv._flush_all()
    old_cli("admin", "load", directory / "without.zkv", "--yes", *flags)
    assert ([entry.value for entry in kv.stream("trimmed")], kv.queue("jobs").counts()["dead"]) == ([3, 4], 1)
    command(kv.manager, "admin", "load", str(directory / "old.zkv"), "--yes")
    assert state_of(do) == before

    do("stream.keep", False)
    with running(source_of(RELEASE)):
        line = [sys.executable, "-P", "-c", OLD_PROGRAM, kv.manager]
        printed = subprocess.run(line, capture_output=True, text=True, timeout=WAIT_S, check=True).stdout
    assert printed.split() == ["0.3.0", "396", "3", "6"]
    assert GroupCounts(*do("group.counts", IDLE)).trimmed == before[IDLE][0].trimmed + 6


def test_cluster_with_an_old_node_stores_streams_but_refuses_groups_before_any_write(files, tmp_path):
    settings = "--nodes=2", "--replicas=2", "--shards=4", "--founding", *as_flags(STEADY)
    with ExitStack() as stack:
        manager = stack.enter_context(server("manager", "--state-dir", tmp_path, ANY_PORT, *settings))
        stack.enter_context(server("node", "--name=server1", "--manager", manager))
        with running(source_of(RELEASE)):
            stack.enter_context(server("node", "--name=server2", "--manager", manager))
        kv = stack.enter_context(Client(manager, WAIT_S))
        assert kv.get("plain") is None
        tools = {"zkv": ("admin", "load", "--yes"), "jsonl": ("client", "import")}
        for suffix, words in tools.items():
            assert "need zkv 0.4" in command(manager, *words, str(files[0] / f"with.{suffix}"), status=1).stderr
            assert kv.count() == 0
        for suffix, words in tools.items():
            command(manager, *words, str(files[0] / f"without.{suffix}"))
            assert (len(kv.stream("trimmed")), kv.queue("jobs").counts()["dead"]) == (2, 1)

        streams = [kv.stream(f"s{number}", maxlen=3) for number in range(16)]  # each node is the primary of some
        for stream in streams:
            stream.add_many(range(5))
        lines = command(manager, "client", "export", "--prefix", "s").stdout.splitlines()
        assert [len(json.loads(line)["items"]) for line in lines] == [3] * len(streams)
        command(manager, "admin", "drain", "server1", "--force")
        for stream in streams:
            stream.add(5)
            assert [entry.value for entry in stream] == [3, 4, 5]
