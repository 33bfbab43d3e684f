"""A program that abandons clients, forks and is interrupted neither hangs nor leaks while its cluster fails."""

import sys
from functools import partial

import pytest

from tests.process.support import COMMAND_S, eventually
from tests.support import careless_application
from tests.support.processes import Children, free_ports

pytestmark = [
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="counts descriptors as Linux shows them"),
]
SEEDS = ("1", "2", "3")
LIFE_S = "30"
ACTIONS_PER_FAULT = 6


def test_careless_application_neither_hangs_nor_leaks(local_cluster):
    (port,) = free_ports(1)
    start_cluster = partial(local_cluster, 3, 2, shards=64, port=port, respawn=True)
    cluster = start_cluster()
    faults = (
        partial(cluster.pause, "server1"),
        partial(cluster.resume, "server1"),
        partial(cluster.kill, "server2"),
        partial(cluster.kill, "manager"),
        cluster.close,
        start_cluster,
    )
    with Children() as children:
        command = [sys.executable, "-P", careless_application.__file__, cluster.manager]
        programs = [children.start(seed, [*command, seed, LIFE_S]) for seed in SEEDS]

        def lines():
            return [line for seed in SEEDS for line in children.output(seed).splitlines()]

        def wait_for_an_action():
            before = len(lines())
            eventually(
                lambda: len(lines()) > before or all(program.poll() is not None for program in programs),
                "a program completes an action",
            )

        for fault in faults:
            for _ in range(ACTIONS_PER_FAULT):
                wait_for_an_action()
            fault()
        statuses = [program.wait(COMMAND_S) for program in programs]
        errors = [line for line in lines() if not line.startswith('{"did":')]
        assert not errors, "\n".join(errors)
        assert statuses == [0] * len(SEEDS)
        assert any('"outcome": "done"' in line for line in lines())
