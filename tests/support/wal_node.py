"""A node's core with a real WAL, and helpers for the directories that it leaves."""

from __future__ import annotations

import json
import shutil
from contextlib import closing

from click.testing import CliRunner

from tests.scenario.harness import Bench, apply_event, enable_wal
from zkv.core.node.node import Node
from zkv.runtime.wal import node_directory
from zkv.runtime.wal.maintenance import Maintenance
from zkv.runtime.wal.segments import read_extent
from zkv.runtime.wal.writer import WalWriter


class WalNode:
    """A node's core with a real WAL of small segments."""

    def __init__(self, path, durability="process"):
        self.path, self.bench, self.values, self.steps = path, Bench(s="P", t="P"), {}, 0
        self.core = self.bench.node("P")
        enable_wal(self.core)
        self.wal = WalWriter(path, durability=durability)
        self.wal.begin(self.core.wal.segment_header())
        self.maintenance = Maintenance(self.wal, self.core.wal)

    def step(self):
        self.steps += 1
        self.maintenance.append_step()
        apply_event(self.core, self.maintenance.report(1000.0 * self.steps))
        self.maintenance.step(1000.0 * self.steps)
        return self.core.state.wal.disk.trouble

    def write(self, count, keys=1000):
        for _ in range(count):
            self.bench.put("P", [f"key{self.steps % keys}"], [f"{self.steps} " * 20], watermark=self.steps)
            self.step()

    def entries(self):
        return [dict(table) for table in self.core.state.storage.store.tables]


def stopped(node):
    node.wal.close()
    return node.path


def killed(node):
    """Return the directory as it is while the node runs: synced, but not closed."""
    (stopped(node) / "extent").write_bytes(read_extent(node.path)._replace(is_closed=False).packed())
    return node.path


def unpack(backup, path, keeps_inode):
    shutil.copytree(backup, path, dirs_exist_ok=True)
    if not keeps_inode:
        node_directory.adopt_copy(path)


def contents(path):
    return {file.name: file.read_bytes() for file in path.glob("0*")}


def recovered(wal):
    """Replay a WAL and begin its next segment as a starting node does, and return the core."""
    node = Node("P", 2**40, "tcp://P:2", disk=True)
    node.wal.recover(
        wal.records(), 0.0, newest=wal.newest_header(), whole=wal.previous.is_intact, is_incomplete=wal.is_incomplete
    )
    wal.begin(node.wal.segment_header())
    return node


def replayed(path):
    """Open and replay a directory as a starting node does, and return its entries."""
    with closing(WalWriter(path)) as wal:
        return recovered(wal).state.storage.store.tables


def command(which, path, *options):
    result = CliRunner().invoke(which, [str(path), "--json", *options], catch_exceptions=False)
    return result.exit_code, json.loads(result.stdout or "null")
