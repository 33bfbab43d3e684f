"""Divide the tests outside the default tier by their recorded costs: into ten parts, and into what fits a CI run."""

import math
import zlib
from collections import Counter

from tests.support.costs import read_costs, write_costs

TENTHS = range(10)
PIECE_SECONDS = 60
"""A file that takes longer is spread over several tenths."""


class Schedule:
    """The tenths of the tests, given rows of the table of costs."""

    def __init__(self, costs):
        self.seconds = Counter()
        """By file, and by whether the tests are slow."""
        tests, stored = Counter(), {}
        for cost in costs:
            group = cost.file, cost.is_slow
            self.seconds[group] += cost.seconds
            tests[group] += cost.tests
            if cost.tenths:
                stored[group] = list(map(int, cost.tenths))
        self._tenths = _deal(self.seconds, tests, stored)

    def with_tenths(self, cost):
        return cost._replace(tenths="".join(map(str, self._tenths.get((cost.file, cost.is_slow), ()))))

    def tenths_of(self, file, is_slow):
        """Return the tenths that take turns with the file's tests."""
        return self._tenths.get((file, is_slow)) or [zlib.crc32(file.encode()) % len(TENTHS)]


def _deal(seconds, tests, stored):
    """Return the tenths of each group of tests. Those without stored ones go to the shortest tenths."""
    totals, tenths = [0.0] * len(TENTHS), {}
    for group in sorted(seconds, key=lambda group: (group not in stored, -seconds[group])):
        pieces = min(math.ceil(seconds[group] / PIECE_SECONDS), tests[group], len(TENTHS)) or 1
        own = tenths[group] = stored.get(group) or sorted(TENTHS, key=totals.__getitem__)[:pieces]
        for tenth in own:
            totals[tenth] += seconds[group] / len(own)
    return tenths


def store_tenths(root, schedule):
    write_costs(root, map(schedule.with_tenths, read_costs(root)))


def rows_beyond(seconds, costs, is_affected):
    """Return the names of the rows that do not fit into this time.

    The files that a change can affect come first, and among those and among the others the quickest tests.
    """
    beyond = set()
    for cost in sorted(costs, key=lambda cost: (not is_affected(cost.file), cost.seconds / (cost.tests or 1))):
        if cost.seconds <= seconds:
            seconds -= cost.seconds
        else:
            beyond.add(cost.name)
    return beyond
