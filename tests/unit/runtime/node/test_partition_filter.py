"""Simulated network partitions: which processes are separated, which frames a node drops, and when a launcher confirms
a change.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.wording import check_wording, raises
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, PUBLISH, Address
from zkv.errors import UsageError
from zkv.launcher.control.channel import ControlReply
from zkv.launcher.control.handlers import handle
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.launcher.partitions import PARTITIONS_LIMIT, Partitions
from zkv.runtime.node.partition_filter import ROUTES_LIMIT, PartitionFilter
from zkv.runtime.partition_file import CLIENTS, CUTS_FD_ENV, CUTS_FILE_ENV, Partition, PartitionTable
from zkv.runtime.transport.poller import Poller

BOOTS = {11: "server1", 12: "server2", 13: "server3"}
PROCESSES = [*BOOTS.values(), "manager", CLIENTS]


def separated(*partitions: Partition) -> set[tuple[str, str]]:
    """Return all pairs of processes that the partitions separate."""
    table = PartitionTable(1, partitions, BOOTS)
    pairs = {(process, other) for process in PROCESSES for other in PROCESSES if table.separates(process, other)}
    assert pairs == {(other, source) for source, other in pairs}
    return {(source, other) for source, other in pairs if source < other}


def test_partitions_separate_exactly_their_two_sides() -> None:
    assert separated() == set()
    assert separated(Partition(("server1",), ("server2",))) == {("server1", "server2")}
    assert separated(Partition(("server1",))) == {
        ("server1", "server2"),
        ("server1", "server3"),
        ("manager", "server1"),
        ("clients", "server1"),
    }
    one_side, other_side = ("server1", "manager"), ("server2", "server3", "clients")
    both_ways = {(min(source, other), max(source, other)) for source in one_side for other in other_side}
    assert separated(Partition(one_side)) == both_ways
    pair, triple = Partition(("server1",), ("server2",)), Partition(("server3",), ("server1", "manager"))
    assert separated(pair, triple) == separated(pair) | separated(triple)


def test_one_sided_partition_includes_later_processes() -> None:
    assert Partition(("server1",)).separates("server9", "server1")
    assert not Partition(("server1",), ("server2",)).separates("server9", "server1")


@pytest.mark.parametrize(
    ("names", "apart_from"),
    [
        ((), None),
        (("server1",), ()),
        (("server1", "server2"), ("server2",)),
        ((CLIENTS,), ("manager",)),
        (("manager", "server1"), (CLIENTS,)),
    ],
    ids=["no-names", "empty-side", "overlap", "clients-manager", "manager-clients"],
)
def test_invalid_partition_is_rejected(names: tuple[str, ...], apart_from: tuple[str, ...] | None) -> None:
    with raises(UsageError) as caught:
        Partition(names, apart_from)
    assert all(name in str(caught.value) for name in set(names) & set(apart_from or ()))


def test_reaches_manager_is_unknown_if_only_peers_are_separated() -> None:
    table = PartitionTable(1, (Partition(("server1",)), Partition((CLIENTS,), ("server3",))), BOOTS)
    assert [table.reaches_manager(name) for name in BOOTS.values()] == [False, None, None]
    assert PartitionTable(1, (Partition((CLIENTS,), ("server3",)),), BOOTS).reaches_manager("server3") is True
    assert PartitionTable(1, (Partition(("server1",), ("manager",)),), BOOTS).reaches_manager("server1") is False


def test_partition_file_round_trips_and_is_private(tmp_path: Path) -> None:
    assert PartitionTable.read(tmp_path / "cuts.json") == PartitionTable()
    table = PartitionTable(7, (Partition(("server1",)), Partition(("server2", CLIENTS), ("server3",))), BOOTS)
    run_dir = RunDir(tmp_path)
    run_dir.write_partitions(table.to_json())
    assert PartitionTable.read(run_dir.partitions_file) == table
    assert run_dir.partitions_file.stat().st_mode & 0o777 == 0o600


# --- at a node ----------------------------------------------------------------------------------------------------


class FilteredNode:
    """A node's `PartitionFilter`, and the launcher's end of its socket."""

    def __init__(self, name: str, file: Path) -> None:
        self.file = file
        self.launcher, theirs = socket.socketpair()
        self.partition = PartitionFilter(name, theirs, file)
        self.poller = Poller()
        self.poller.register(self.partition.fd)

    def apply(self, *partitions: Partition) -> None:
        number = PartitionTable.read(self.file).number + 1
        self.file.write_text(PartitionTable(number, partitions, BOOTS).to_json())
        self.launcher.send(b"!")
        self.partition.reload(self.poller)
        assert self.launcher.recv(100) == b"%d\n" % number

    def incoming(self, frames: list[tuple[Address, bytes]]) -> list[Address]:
        return [address for address, _ in self.partition.filter_incoming(frames)]

    def outgoing(self, *addresses: Address) -> list[Address]:
        return [
            address for address, _ in self.partition.filter_outgoing([(address, b"frame") for address in addresses])
        ]


@pytest.fixture
def make_node(tmp_path: Path) -> Iterator[Callable[[str], FilteredNode]]:
    """Yield a function that creates the filter of a node."""
    made: list[FilteredNode] = []

    def make(name: str) -> FilteredNode:
        made.append(FilteredNode(name, tmp_path / "cuts.json"))
        return made[-1]

    yield make
    for node in made:
        node.partition.close()
        node.launcher.close()


def frame(sender: int) -> bytes:
    return wire.encode(wire.HELLO, 1, sender, 0, 0, None)


CLIENT = 99
ARRIVING: list[tuple[Address, bytes]] = [
    (MANAGER, frame(5)),
    (PUBLISH, frame(5)),
    (12, frame(12)),
    (13, frame(13)),
    (b"two", frame(12)),
    (b"three", frame(13)),
    (b"client", frame(CLIENT)),
    (b"garbage", b"?"),
]
ADDRESSES = [address for address, _ in ARRIVING]


@pytest.mark.parametrize(
    ("partition", "blocked"),
    [
        (Partition(("server2",)), {12, b"two"}),
        (Partition(("server2",), ("server3",)), set()),
        (Partition(("server1",)), set(ADDRESSES)),
        (Partition(("server1", "server2", CLIENTS)), {MANAGER, PUBLISH, 13, b"three"}),
        (Partition(("manager",)), {MANAGER, PUBLISH}),
        (Partition((CLIENTS,), ("server1",)), {b"client", b"garbage"}),
    ],
)
def test_filter_drops_frames_in_both_directions(
    make_node: Callable[[str], FilteredNode], partition: Partition, blocked: set[Address]
) -> None:
    node = make_node("server1")
    assert not node.partition.active
    node.apply(partition)
    assert node.partition.active is bool(blocked)
    rest = [address for address in ADDRESSES if address not in blocked]
    assert node.incoming(ARRIVING) == rest
    assert node.outgoing(*ADDRESSES) == rest
    node.apply()
    assert not node.partition.active
    assert node.incoming(ARRIVING) == ADDRESSES


def test_filter_treats_unknown_route_as_client(make_node: Callable[[str], FilteredNode]) -> None:
    """A reply that was held since before the partition has an unknown route. Only clients' replies are held."""
    node = make_node("server1")
    node.apply(Partition(("server2",)))
    assert node.outgoing(b"held") == [b"held"]
    node.apply(Partition((CLIENTS,), ("server1",)))
    assert node.outgoing(b"held") == []


def test_filter_applies_existing_partitions_at_start(make_node: Callable[[str], FilteredNode]) -> None:
    make_node("server2").apply(Partition(("server1",)))
    assert make_node("server1").partition.active


def test_filter_blocks_restarted_node_with_same_name(make_node: Callable[[str], FilteredNode]) -> None:
    node = make_node("server1")
    node.apply(Partition(("server2",)))
    assert node.outgoing(21) == [21]
    node.file.write_text(PartitionTable(9, (Partition(("server2",)),), BOOTS | {21: "server2"}).to_json())
    node.launcher.send(b"!")
    node.partition.reload(node.poller)
    assert node.outgoing(21) == []


def test_filter_learns_new_routes_beyond_limit(make_node: Callable[[str], FilteredNode]) -> None:
    node = make_node("server1")
    node.apply(Partition(("server2",)))
    for number in range(ROUTES_LIMIT + 10):
        node.incoming([(b"%d" % number, frame(12))])
    assert node.outgoing(b"%d" % (ROUTES_LIMIT + 9)) == []


def test_filter_stops_polling_after_launcher_exits(make_node: Callable[[str], FilteredNode]) -> None:
    node = make_node("server1")
    node.launcher.close()
    assert node.poller.poll(0)
    node.partition.reload(node.poller)
    assert not node.poller.poll(0)


def test_filter_exists_only_under_a_launcher(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv(CUTS_FD_ENV, raising=False)
    monkeypatch.delenv(CUTS_FILE_ENV, raising=False)
    assert PartitionFilter.inherited("server1") is None
    ours, theirs = socket.socketpair()
    monkeypatch.setenv(CUTS_FD_ENV, str(theirs.detach()))
    monkeypatch.setenv(CUTS_FILE_ENV, str(tmp_path / "cuts.json"))
    partition = PartitionFilter.inherited("server1")
    assert partition is not None
    partition.close()
    ours.close()


# --- at the launcher ----------------------------------------------------------------------------------------------


class ControlRequest:
    """A control request that waits for the launcher's reply."""

    def __init__(self) -> None:
        self._connection, theirs = socket.socketpair()
        self._theirs = theirs
        self.reply = ControlReply(theirs.sendall)

    def result(self) -> dict[str, object] | None:
        self._connection.setblocking(False)
        try:
            result: dict[str, object] = json.loads(self._connection.recv(4096))
        except BlockingIOError:
            return None
        return result

    def close(self) -> None:
        self._connection.close()
        self._theirs.close()


@pytest.fixture
def partitions(tmp_path: Path) -> Iterator[tuple[Partitions, Loop, list[str]]]:
    loop = Loop()
    logged: list[str] = []
    made = Partitions(loop, RunDir(tmp_path), logged.append)
    yield made, loop, logged
    made.close()
    loop.close()


@pytest.fixture
def make_request() -> Iterator[Callable[[], ControlRequest]]:
    """Yield a function that creates a request."""
    made: list[ControlRequest] = []

    def make() -> ControlRequest:
        made.append(ControlRequest())
        return made[-1]

    yield make
    for node in made:
        node.close()


def node_of(name: str, channel: socket.socket, environment: dict[str, str]) -> PartitionFilter:
    """Return the filter of a node that has inherited `channel`."""
    assert int(environment[CUTS_FD_ENV]) == channel.fileno()
    return PartitionFilter(name, channel, Path(environment[CUTS_FILE_ENV]))


def test_launcher_replies_after_all_running_nodes_acknowledge(
    partitions: tuple[Partitions, Loop, list[str]], make_request: Callable[[], ControlRequest]
) -> None:
    launcher, loop, logged = partitions
    nodes = {boot: node_of(name, *launcher.register_node(name, boot)) for boot, name in BOOTS.items()}
    request, poller = make_request(), Poller()
    launcher.add(Partition(("server1",)), {11: "server1", 12: "server2"}, request.reply)  # server3 is paused
    for boot in (11, 12):
        assert request.result() is None
        nodes[boot].reload(poller)
        assert nodes[boot].active
        loop.run_once()
    assert request.result() == {"ok": True}
    assert [launcher.reaches_manager(name) for name in BOOTS.values()] == [False, None, None]

    # One of the nodes exits instead of acknowledging.
    heal = make_request()
    launcher.reconnect({11: "server1", 12: "server2"}, heal.reply)
    nodes[11].close()
    loop.run_once()
    assert heal.result() is None
    nodes[12].reload(poller)
    loop.run_once()
    assert heal.result() == {"ok": True}
    nodes[13].reload(poller)  # server3 resumes, and reads the current partitions
    assert not nodes[13].active
    assert logged[0] == str(Partition(("server1",)))
    check_wording("\n".join(logged))
    for boot in (12, 13):
        nodes[boot].close()


def test_launcher_does_not_wait_for_a_node_that_is_starting(partitions, make_request):
    """A start can take longer than the time for a confirmation, for example with a large WAL."""
    launcher, _, _ = partitions
    starting = node_of("server1", *launcher.register_node("server1", 11))
    children = [SimpleNamespace(name="server1", boot_id=11, up=True, stopped=False, endpoint=None)]
    supervisor = SimpleNamespace(partitions=launcher, children=children.copy)
    supervisor.nodes = supervisor
    for change, is_cut_off in (({"do": "partition", "names": ["server1"]}, True), ({"do": "reconnect"}, False)):
        request = make_request()
        handle(supervisor, change, request.reply)
        assert request.result() == {"ok": True}
        starting.reload(Poller())
        assert starting.active is is_cut_off

    children[0].endpoint = "tcp://127.0.0.1:1"
    request = make_request()
    handle(supervisor, {"do": "reconnect"}, request.reply)
    assert request.result() is None
    starting.close()


def test_node_started_during_partition_is_announced_to_others(
    partitions: tuple[Partitions, Loop, list[str]], make_request: Callable[[], ControlRequest]
) -> None:
    launcher, _, _ = partitions
    old = node_of("server1", *launcher.register_node("server1", 11))
    request, poller = make_request(), Poller()
    launcher.add(Partition(("server2",)), {}, request.reply)
    assert request.result() == {"ok": True}
    new = node_of("server2", *launcher.register_node("server2", 22))
    old.reload(poller)
    assert new.active
    assert old.is_blocked(22)
    old.close()
    new.close()


@pytest.mark.extended
def test_launcher_rejects_partition_beyond_limit(
    partitions: tuple[Partitions, Loop, list[str]], make_request: Callable[[], ControlRequest]
) -> None:
    launcher, _, _ = partitions
    last = make_request()
    for number in range(PARTITIONS_LIMIT + 1):
        for reply in (make_request() if number < PARTITIONS_LIMIT else last,):
            launcher.add(Partition((f"server{number}",)), {}, reply.reply)
    result = last.result()
    assert result is not None
    assert result["ok"] is False
    assert str(PARTITIONS_LIMIT) in str(result["error"])
    check_wording(result["error"])


def test_launcher_closes_channel_of_exited_node(partitions: tuple[Partitions, Loop, list[str]]) -> None:
    launcher, loop, _ = partitions
    before = len(os.listdir("/dev/fd"))
    channel, _ = launcher.register_node("server1", 11)
    channel.close()
    loop.run_once()
    assert len(os.listdir("/dev/fd")) == before
