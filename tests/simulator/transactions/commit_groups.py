"""Record which attempts each commit group has tried to commit, and in which order (SAFETY 68).

The checks take only that order from the client. They replay what the members' functions have seen and written.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import closing
from functools import partial
from inspect import getgeneratorlocals
from typing import Any, Final, cast

from tests.simulator.transactions.history import GroupMember, Observation
from zkv.client.plans import One, Procedure
from zkv.client.transactions.footprint import Footprint
from zkv.client.transactions.group_commit.groups import CommitGroup, written_keys
from zkv.core import operations
from zkv.core.keys import split_internal
from zkv.errors import ZkvError

REFUSED_MEMBERS: Final = "members of commit groups with an error"


class GroupRecorder:
    """The commit groups of one workload."""

    def __init__(self, members: dict[bytes, list[GroupMember]], counters: Counter[str]) -> None:
        """It fills `members`, whose keys are transaction ids."""
        self._members = members
        self._counters = counters
        self.runs: dict[Footprint, Observation] = {}
        self.last_step: object = None
        """The last step of any group. Unlike other transactions, a group sends PREPARE even in one shard."""

    def follow(self, steps: Procedure[None]) -> Procedure[None]:
        """Run the steps of a `GroupCommitter`."""
        group: CommitGroup = getgeneratorlocals(steps)["self"].group
        resume: Callable[[], Any] = partial(next, steps)
        with closing(steps):
            while True:
                try:
                    step = self.last_step = resume()
                except StopIteration:
                    break
                if isinstance(step, One) and step.op == operations.COMMIT:
                    self._members[split_internal(cast(bytes, step.key))[1]] = [
                        GroupMember(self.runs[each.footprint], bool(written_keys(each.ops))) for each in group.members
                    ]
                try:
                    resume = partial(steps.send, (yield step))
                except ZkvError as error:
                    resume = partial(steps.throw, error)
        self._count(group)

    def _count(self, group: CommitGroup) -> None:
        counters = self._counters
        members = group.members
        counters["commit groups merged"] += not members
        counters[REFUSED_MEMBERS] += sum(member.error is not None for member in members)
        counters["commit groups that a member has left"] += any(member.has_left for member in members)
        if has_committed_several(group):
            counters["commit groups of several members"] += 1
            counters["commit groups that took over locks"] += group.has_locks
            counters["commit groups with drafts"] += any(writes.drafts for writes in group.writes.values())
            counters["commit groups with a member that only reads"] += not all(member.ops for member in members)


def has_committed_several(group: CommitGroup) -> bool:
    """Return whether a group is known to have committed, and has more than one member."""
    return len(group.members) > 1 and group.members[0].replies is not None
