"""Automatic backups of a cluster that runs release 0.3, whose manager knows nothing about them."""

import json
from contextlib import ExitStack

import pytest

from tests.compat.releases import is_available, source_of
from tests.compat.support import WAIT_S, server
from tests.compat.test_manager_state import ANY_PORT
from tests.compat.test_users_with_release import running
from tests.process.support import STEADY, as_flags, run, succeed
from zkv import Client

RELEASE = "9dc49daa"
pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not is_available(RELEASE), reason="needs git history and click 8.4"),
]


def test_backup_is_made_although_the_manager_cannot_show_it(tmp_path):
    settings = "--nodes=1", "--replicas=1", "--shards=4", "--founding", *as_flags(STEADY)
    with ExitStack() as stack:
        with running(source_of(RELEASE)):
            manager = stack.enter_context(server("manager", "--state-dir", tmp_path / "manager", ANY_PORT, *settings))
            stack.enter_context(server("node", "--name=a", "--manager", manager))
        with Client(manager, timeout_s=WAIT_S) as kv:
            kv.put("key", 1)
        done = run("admin", "backup", f"--backup-dir={tmp_path}/backups", f"--manager={manager}", "--json")
        assert (done.returncode, json.loads(done.stdout)["keys"]) == (0, 1)
        assert "before 0.4" in done.stderr
        assert "backups to" not in succeed("admin", "status", f"--manager={manager}")
        assert json.loads(succeed("admin", "backup", "--forget", f"--manager={manager}", "--json")) == {"forgotten": []}
