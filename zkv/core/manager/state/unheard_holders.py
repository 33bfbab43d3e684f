"""Track the nodes that may have continued a shard under a map which the manager has lost (SAFETY 30).

If the manager's state was lost or restored, the newest map that it knows may be one that a node kept when it crashed or
was cut off. Any later history of a shard has begun on one of the *holders* in that map: a replica or a learner. The map
is therefore known to be the newest only when every holder has shown its own. A holder's death proves nothing, because
it may have acknowledged writes before.
"""

from __future__ import annotations

from collections.abc import Iterable

from zkv.core.manager.event_log import join_names
from zkv.core.protocol.messages import Join
from zkv.core.shardmap import ShardMap


class UnheardHolders:
    """The holders in a doubtful map whose own maps the manager has not seen."""

    def __init__(self, map: ShardMap, *, is_doubtful: bool, adopted: bool) -> None:
        shards = map.shards if is_doubtful else ()
        self._holders = {boot for shard in shards for boot in (*shard.replicas, *shard.learners)}
        self._adopted = adopted
        self._heard: set[int] = set()
        self._restored: set[int] = set()
        """The holders whose data has returned as a backup, which says nothing about their last maps."""
        self._given_up: set[int] = set()

    def record_running(self, boot: int) -> None:
        """Record that a process has shown its map."""
        if boot in self._holders:
            self._heard.add(boot)

    def record_successor(self, joining: Join) -> None:
        """Record that a node has shown the map of its earlier processes. An incomplete WAL may lack their last one."""
        formers = self._holders.intersection(joining.formers or ())
        shards = joining.shards or ()
        is_incomplete = len(set(shards)) < len(shards)  # such a WAL lists a shard twice
        if joining.restored:
            self._restored |= formers
        elif not is_incomplete:
            self._heard |= formers

    def give_up(self, boots: Iterable[int]) -> None:
        """Record that an operator has agreed to continue without the data of `boots`."""
        self._given_up.update(boots)

    def boots(self) -> list[int]:
        """Return the holders that may have later writes."""
        unheard = self._holders - self._heard - self._given_up
        if self._heard or not self._restored:
            return sorted(unheard)
        # An operator has taken the nodes back in time. The backup is whole if it has the manager's state too.
        return sorted(unheard - self._restored) if self._adopted else []


def describe_unheard(names: Iterable[str]) -> str:
    """Return a message that names the nodes that may have later writes, and says what to do."""
    known = sorted(set(names))
    return (
        f"the manager's state was lost or restored, and {join_names(known)} may have LATER WRITES than the nodes that "
        "have returned, so the map cannot change. Start these nodes with their data. If that is gone or damaged, "
        f"zkv admin declare-dead {join_names(known, ' ')} continues without those writes"
    )
