"""Check that the manager and the nodes follow a change of `replicas` or `min_in_sync` (SAFETY 74)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from tests.checkers.violations import Violation
from zkv.core.manager.cluster_state import ClusterState
from zkv.core.manager.manager import Manager
from zkv.core.node.node import Node
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Delta


class CountCheckingManager(Manager):
    """A manager whose own decisions are checked. A subclass may add random changes, which are not."""

    _trusted: tuple[ClusterState, ClusterSettings] | None = None
    """The state and the settings in the last step, unless the manager could still take the settings of a node."""

    def _next_delta(self) -> Delta | None:
        delta = super()._next_delta()
        state = self.state
        if delta is not None:
            _check_planned_moves(state, delta)
        if self._trusted is not None and self._trusted[0] is state:
            _check_min_in_sync(state, self._trusted[1])
        is_trusted = state.recovery.is_done and not state.losses.disk_rejoin.is_map_unconfirmed
        self._trusted = (state, state.shared_settings) if is_trusted else None
        return delta


def _check_planned_moves(state: ClusterState, delta: Delta) -> None:
    """Check that no planned move takes a shard below the number of replicas, unless an operator forces a drain."""
    for number, entry in delta.shards.items():
        if state.monitor.graceful_moves.since_ms.get(number) != state.now_ms:
            continue
        staying = set(state.map.shards[number].replicas).difference(state.roster.forced)
        if len(entry.replicas) < min(len(staying), state.settings.replicas):
            raise Violation("replica-count", f"shard {number} is left with too few replicas: {entry}")


def _check_min_in_sync(state: ClusterState, before: ClusterSettings) -> None:
    """Check that a `min_in_sync` which rises along with the replicas takes effect only once the shards have them."""
    now = state.shared_settings
    was_filling = before.next_min_in_sync is not None or now.replicas > before.replicas
    if not was_filling or now.next_min_in_sync is not None or now.min_in_sync <= before.min_in_sync:
        return
    for number, entry in enumerate(state.map.shards):
        if len(entry.replicas) < now.min_in_sync:
            raise Violation("replica-count", f"writes need {now.min_in_sync} replicas before shard {number} has them")


def count_changes(before: ClusterSettings, after: ClusterSettings, counters: Counter[str]) -> None:
    """Count the ways in which the stored settings have changed."""
    for name in ("replicas", "min_in_sync"):
        old = getattr(before.resolved(), name)
        new = getattr(after.resolved(), name)
        if new != old:
            counters[f"{name} {'raised' if new > old else 'lowered'}"] += 1


def describe_lag(state: ClusterState, nodes: Iterable[Node]) -> str:
    """Describe what a healed cluster has yet to do for its settings, or return "". `nodes` are the living ones."""
    settings = state.shared_settings
    living = set()
    for node in nodes:
        living.add(node.boot)
        own = node.state.settings
        if (own.replicas, own.min_in_sync) != (settings.replicas, settings.min_in_sync):
            return f"{node.state.name} does not get the manager's settings"
    if state.disks.ranks:
        return ""  # a shard may need a further replica for its working disk
    counts = [len(living.intersection(shard.replicas)) for shard in state.map.shards]
    if max(counts, default=0) > settings.replicas:
        return f"a shard keeps more than {settings.replicas} replicas"
    have_disks = {state.map.members[boot].disk for shard in state.map.shards for boot in shard.replicas}
    if settings.next_min_in_sync is not None and min(counts, default=0) == settings.replicas and len(have_disks) == 1:
        return "`min_in_sync` does not rise although all replicas are filled"
    return ""
