"""What a node and a manager of zkv 0.8 do about a disk that has failed, is full or hangs."""

from math import inf

from tests.simulator.wal_driver import WalDriver
from zkv.core.node.environment.events import DiskReport, Logged


class _DroppingWal(WalDriver):
    """Drops all records, and lets the node promise them as soon as the map lists it without a disk."""

    must_exit = False
    has_logged_all = False

    def report(self):
        return DiskReport("failed", is_full=True)

    def take_logged(self):
        return Logged(inf) if self._port.is_disqualified else None

    def append_step(self):
        self._port.take_append()

    def run_upkeep(self):
        pass


def continue_without_wal(node):
    """Let a node go on in memory after an error of its disk."""
    link = node.core.manager_link
    link.join_template = link.join_template._replace(disk=None)
    link.report_copies()
    node.wal.__class__ = _DroppingWal
    node.drive.is_marked = True
    node.wake_in(0.0)


def list_without_disk(roster, boot):
    """Let the manager give up the disk of a member."""
    roster.members[boot] = roster.members[boot]._replace(disk=False)
    roster.dirty = True
