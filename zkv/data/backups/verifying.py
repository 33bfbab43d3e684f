"""Verifies the chains of restore points, and says which file spoils which points."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from zkv.data.backups.points import RestorePoint
from zkv.data.format import BadDump
from zkv.data.increments.chains import BrokenChain, verify_chain


class Fault(NamedTuple):
    """A file that is damaged or missing."""

    text: str
    points: list[RestorePoint]
    """The points that cannot be restored because of it, oldest first."""


def find_faults(points: Sequence[RestorePoint]) -> list[Fault]:
    """Verify the given points, and read each chain once. It needs no lock, so a schedule may run meanwhile."""
    parents = {point.parent.path for point in points if point.parent}
    faults = []
    for last in points:
        fault = None if last.path in parents else _fault_of(last)
        if fault and last.path.exists():  # otherwise its schedule has just removed the chain, beginning at its end
            faults.append(fault)
    return faults


def _fault_of(last: RestorePoint) -> Fault | None:
    links = last.links
    try:
        verify_chain(last.files)
    except BrokenChain as error:
        first = [link.backup.name for link in links].index(error.file.name)
        return Fault(str(error), links[first:])
    except BadDump as error:
        return Fault(str(error), links)
    return None
