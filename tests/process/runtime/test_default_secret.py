"""Servers that are started by hand on loopback share a generated secret, which only their owner finds."""

import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.process.support import WAIT_S, environment, eventually
from tests.support.processes import free_ports
from zkv import AccessDenied, Client

pytestmark = pytest.mark.process


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_servers_without_options_keep_data_behind_a_secret_across_a_restart(tmp_path):
    (port,) = free_ports(1)
    manager = f"tcp://127.0.0.1:{port}"
    servers = (
        ("node", "--name=a", "--data-dir=a", f"--manager={manager}"),
        ("manager", "--state-dir=manager", "--nodes=1", "--replicas=1", "--shards=4", f"--bind={manager}"),
    )
    for starts in (1, 2):
        with ExitStack() as stack:
            for words in servers:
                process = subprocess.Popen([sys.executable, "-m", "zkv", *words], cwd=tmp_path, env=environment())
                stack.enter_context(process)
                stack.callback(process.terminate)
            eventually(lambda: is_listening(port), "the manager listens")
            with Client(manager, WAIT_S) as kv:
                assert kv.incr("starts") == starts
            with Client(manager, WAIT_S, secret="") as without_secret, pytest.raises(AccessDenied):
                without_secret.get("starts")
