"""Compare single operations with their lower bounds, for `throughput.py --part rounds`.

- Single gets are compared with the floor, redis-py, and an echo server that exchanges the bytes of a real get.
- Single puts are compared with redis-py and with the floor, which also waits for its backups.
- 64 asyncio clients in a few processes, with one operation in flight each, are compared with the floor. Each floor
  client has its own sockets, so each operation is a message. zkv's clients in one process share a connection, so some
  of their operations share a message.
- Single puts and gets of 1 MB are compared with the floor and redis-py.
"""

from __future__ import annotations

from typing import Any, Final

from experiments.shared.filling import key_of, value_of
from experiments.shared.record import record
from experiments.speed.floor import EchoServers
from experiments.speed.floor_client import EchoClient
from experiments.speed.peers import PEERS, Peer, versions
from experiments.speed.throughput_clients import (
    GETS,
    LARGE_BYTES,
    LARGE_GETS,
    LARGE_PUTS,
    MANY,
    PUTS,
    SHARE,
    ClientPool,
    Task,
)
from experiments.speed.throughput_table import Rates, show, summary
from zkv import LocalCluster
from zkv.cli.common.live import progress
from zkv.core.protocol import wire

BARE: Final = "bare round trip"
OUTSTANDING: Final = 64
PROCESSES: Final = 4
"""Client processes that `OUTSTANDING` clients share."""
MB: Final = 1e6
OPERATIONS: Final = {GETS: 10_000, PUTS: 4_000, MANY: 20_000, LARGE_GETS: 200, LARGE_PUTS: 200}
QUICK_PART: Final = 10
"""Divisor of the number of small operations in a quick run."""
WITH: Final = {
    GETS: ("zkv", "floor", "redis", BARE),
    PUTS: ("zkv", "floor", "redis"),
    MANY: ("zkv", "floor"),
    LARGE_PUTS: ("zkv", "floor", "redis"),
    LARGE_GETS: ("zkv", "floor", "redis"),
}
TITLES: Final = {
    GETS: "one get at a time",
    PUTS: "one put at a time",
    MANY: f"{OUTSTANDING} clients, one operation a message",
    LARGE_PUTS: "puts of 1 MB",
    LARGE_GETS: "gets of 1 MB",
}
ASKED: Final[dict[tuple[str, int], dict[str, float]]] = {
    (GETS, 1): {BARE: 0.8, "redis": 1.1},
    (GETS, 3): {BARE: 0.8, "redis": 1.1},
    (PUTS, 3): {"floor": 0.7},
    (MANY, 1): {"floor": 0.8},
    (MANY, 3): {"floor": 0.8},
    **{(large, copies): {"floor": 0.7} for large in (LARGE_PUTS, LARGE_GETS) for copies in (1, 3)},
}
"""(figure, replicas) -> side -> target for the ratio of zkv's result to that side's."""


def real_bytes(value: bytes) -> tuple[bytes, bytes]:
    """Return the frames of one get of zkv: request and reply."""
    with LocalCluster(nodes=1, replicas=1) as cluster, cluster.client() as kv:
        key = key_of(SHARE)
        kv.put(key, value)
        assert kv.get(key) == value  # the connection is set up by now
        connection = kv._connection
        assert connection is not None
        frames: list[bytes] = []
        ask, answer = connection.core.send_fast, connection.core.receive_fast

        def asking(call: Any, now_ms: float) -> Any:
            asked = ask(call, now_ms)
            assert asked is not None, "nothing else is in flight"
            frames.append(asked[1])
            return asked

        def listening(frame: bytes) -> bool:
            frames.append(frame)
            return answer(frame)

        connection.core.send_fast = asking
        connection.core.receive_fast = listening
        assert kv.get(key) == value
    by_kind = {wire.decode_header(frame).kind: frame for frame in frames}
    return by_kind[wire.REQUEST], by_kind[wire.REPLY]


def _tasks(name: str, settings: dict[str, Any]) -> list[tuple[Task, int]]:
    """Return the tasks of one side, each with its number of client processes."""
    found = []
    for figure, operations in OPERATIONS.items():
        if name in WITH[figure]:
            small = figure not in (LARGE_GETS, LARGE_PUTS)
            count = operations // QUICK_PART if settings["quick"] and small else operations
            processes = PROCESSES if figure == MANY else 1
            found.append((Task(figure, count, 1, settings["value_bytes"], OUTSTANDING // PROCESSES), processes))
    return found


def rounds(names: list[str], settings: dict[str, Any]) -> None:
    """Do all runs. Then print a table and record a line of results for each figure and number of copies."""
    value = value_of(0, settings["value_bytes"])
    request, reply = real_bytes(value)
    bare = Peer(lambda nodes, copies: EchoServers(request, reply, value), EchoClient, frozenset())
    sides = {name: PEERS[name] for name in names if any(name in with_ for with_ in WITH.values())} | {BARE: bare}
    turns = [
        (copies, run, name) for copies in settings["replicas"] for run in range(settings["runs"]) for name in sides
    ]
    rates: dict[tuple[str, int], Rates] = {
        (figure, copies): {} for copies in settings["replicas"] for figure in OPERATIONS
    }
    with progress("rounds", "clusters") as told:
        for number, (copies, _, name) in enumerate(turns):
            told(number, len(turns))
            peer = sides[name]
            with (
                peer.servers(settings["nodes"], copies) as servers,
                ClientPool(peer, servers.address, PROCESSES) as pool,
            ):
                for task, processes in _tasks(name, settings):
                    servers.settle()
                    rate = pool.ops_per_s(task, processes)
                    if task.client in (LARGE_GETS, LARGE_PUTS):
                        rate *= LARGE_BYTES / MB
                    rates[task.client, copies].setdefault(name, []).append(rate)
        told(len(turns), len(turns))
    for (figure, copies), found in rates.items():
        large = figure in (LARGE_GETS, LARGE_PUTS)
        title = f"{TITLES[figure]}, {copies} {'copies' if copies > 1 else 'copy'} of each key"
        show(title, found, "MB/s" if large else "ops/s", ASKED.get((figure, copies)))
        operations = OPERATIONS[figure] // (QUICK_PART if settings["quick"] and not large else 1)
        record(
            "throughput",
            key=("part", "client", "figure", "processes", "replicas"),
            part="rounds",
            figure=figure,
            processes=PROCESSES if figure == MANY else 1,
            outstanding=OUTSTANDING if figure == MANY else 1,
            **{name: settings[name] for name in ("nodes", "runs", "value_bytes", "seed", "quick")},
            replicas=copies,
            operations=operations,
            request_bytes=len(request),
            reply_bytes=len(reply),
            asked=ASKED.get((figure, copies), {}),
            other_versions=versions(names),
            **summary(found, "mb_per_s" if large else "ops_per_s"),
        )
