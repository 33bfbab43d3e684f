"""WATCH is sound on the nodes of release 0.3, which cannot check a missing key themselves."""

import json

import pytest

from tests.compat import releases
from tests.compat.test_upgrade import launch
from tests.process.support import STEADY, as_flags
from tests.support.gateway import OK, RawClient, Typed, gateway_in_thread
from zkv import Client
from zkv.gateway import limits

OLD = "9dc49daa"
pytestmark = [pytest.mark.process, pytest.mark.skipif(not releases.is_available(OLD), reason="needs git history")]


def test_exec_fails_only_if_its_missing_key_has_existed(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "DEADLINE_S", 20.0)
    old, run_dir = releases.source_of(OLD), f"--run-dir={tmp_path / 'run'}"
    launch(old, "start", "--nodes=1", "--rep=1", "--shards=2", "--port=0", "--detach", *as_flags(STEADY), run_dir)
    try:
        manager = json.loads(launch(old, "status", "--json", run_dir))["manager"]["endpoint"]
        with gateway_in_thread(manager) as gateway, RawClient(gateway.port) as ask:
            for written in ("w", "a", "b", "c"):
                for changed, expected in (("w", Typed("*", b"-1")), ("w2", [OK]), ("w3", [OK])):
                    for request in (["del", "w"], ["watch", "w"], ["set", changed, 1], ["del", changed]):
                        ask(*request)
                    assert ask.pipeline([["multi"], ["set", written, 1], ["exec"]])[-1] == expected
        with Client(manager, timeout_s=20) as kv:  # the node ignores the list of shards with which a watch starts
            kv.mput(dict.fromkeys("abcdef", "before"))
            with kv.watch("") as events:
                kv.mput(dict.fromkeys("abcdef", "after"))
                assert sorted(events.poll(20)[1:3] for _ in range(6)) == [(key, "after") for key in "abcdef"]
    finally:
        launch(old, "stop", "--yes", run_dir)
