"""Decides about nodes that cannot reach each other, though the manager hears them all (SAFETY 32).

A node that its peers cannot reach holds up all writes that it shares with them, though its heartbeats arrive here. The
peers report it with each heartbeat. An accusation counts only after it has lasted for `dead_ms` without a gap.

- A node accused by most live nodes that share shards with it, and by at least two, is *isolated*: it counts as down
  until nobody has accused it for a while.
- If only two nodes cannot reach each other, the backup leaves the shards of which the other is primary.

Before a pair is separated the manager waits for younger accusations that could still make a majority. Otherwise the
first accuser whose accusation counts could be dropped instead of the accused. It also waits while one of the two is
silent: that node is cut off, and `detector` judges its silence (a new node may be allowed more). If the two were
separated first, shards would be left to the silent node alone.

A separated pair shares no shards for a while, which is longer at each relapse. Times are on the detector's awake clock.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from zkv.core.manager.membership.flap_damping import Relapses
from zkv.core.settings import ClusterSettings

PARDON_MS = 3000.0
"""An isolated node is taken back after this long without accusations by live nodes. Relapses make it longer."""

PATIENCE = 2
"""A pair waits for a majority for at most this many times `dead_ms`."""


class _Accusation(NamedTuple):
    since_ms: float
    last_ms: float


class Judgement(NamedTuple):
    """The decisions of one step."""

    isolated: list[int]
    """Nodes that have just become isolated."""
    pardoned: list[int]
    """No longer isolated."""
    pairs: list[tuple[int, int]]
    """(accuser, accused) that must be separated."""


class Accusations:
    """Who accuses whom, for how long, and what follows from it."""

    def __init__(self, settings: ClusterSettings) -> None:
        self._mature_ms = float(settings.dead_ms)
        self._gap_ms = float(settings.suspect_ms)
        self._of: dict[int, dict[int, _Accusation]] = {}
        """accuser -> accused -> since when."""
        self._isolated: dict[int, float] = {}
        """Isolated node -> when it was last accused."""
        self._isolations: Relapses[int] = Relapses(PARDON_MS)
        self._parted: dict[tuple[int, int], float] = {}
        """Separated pair, the lower boot first -> when they last could not reach each other."""
        self._partings: Relapses[tuple[int, int]] = Relapses(PARDON_MS)

    def __bool__(self) -> bool:
        return bool(self._of or self._isolated)

    def parted(self, awake_ms: float) -> set[tuple[int, int]]:
        """Pairs of nodes, the lower boot first, that should share no shard for now."""
        self._parted = {
            pair: last for pair, last in self._parted.items() if awake_ms - last < self._partings.term_ms(pair)
        }
        return set(self._parted)

    def report(self, accuser: int, accused: Collection[int], awake_ms: float) -> None:
        """Note that `accuser` cannot reach `accused`, and can reach the others."""
        before = self._of.get(accuser, {})
        now = {}
        for boot in accused:
            if boot == accuser:
                continue
            old = before.get(boot)
            lasting = old is not None and awake_ms - old.last_ms < self._gap_ms
            now[boot] = _Accusation(old.since_ms if old is not None and lasting else awake_ms, awake_ms)
        if now:
            self._of[accuser] = now
        else:
            self._of.pop(accuser, None)

    def forget(self, boot: int) -> None:
        """Drop all accusations by or about `boot`."""
        self._of.pop(boot, None)
        self._isolated.pop(boot, None)
        self._isolations.forget(boot)
        for pair in [pair for pair in self._parted if boot in pair]:
            del self._parted[pair]
            self._partings.forget(pair)
        for accused in self._of.values():
            accused.pop(boot, None)

    def is_accused(self, boot: int, live: AbstractSet[int], awake_ms: float) -> bool:
        """Whether a live node cannot reach `boot` at present."""
        return any(boot in self._present(accuser, awake_ms) for accuser in live)

    def is_isolated(self, boot: int) -> bool:
        """Whether `boot` counts as down because its peers could not reach it."""
        return boot in self._isolated

    def judge(
        self,
        live: Collection[int],
        speaking: AbstractSet[int],
        neighbours: Mapping[int, AbstractSet[int]],
        awake_ms: float,
    ) -> Judgement:
        """Decide what follows from the accusations now.

        `live`: the nodes that are up with fresh heartbeats; `speaking`: those that have sent something lately, so not
        those that are only new; `neighbours`: node -> nodes that share a shard with it. An isolated node no longer
        counts as an accuser, so that two halves of a cluster do not expel each other.
        """
        for accuser in list(self._of):
            if not self._present(accuser, awake_ms):
                del self._of[accuser]
        self._isolations.tidy(awake_ms)
        self._partings.tidy(awake_ms)
        jury = {boot for boot in live if boot not in self._isolated}
        pardoned = self._pardon(jury, awake_ms)
        found: list[int] = []
        while guilty := self._most_accused(jury, neighbours, awake_ms):
            found.append(guilty)
            self._isolated[guilty] = awake_ms
            self._isolations.strike(guilty, awake_ms)
            jury.discard(guilty)
        return Judgement(found, pardoned, self._pairs(jury, speaking, neighbours, awake_ms))

    def _pardon(self, jury: AbstractSet[int], awake_ms: float) -> list[int]:
        for boot in self._isolated:
            if self.is_accused(boot, jury, awake_ms):
                self._isolated[boot] = awake_ms
        over = [b for b, last in self._isolated.items() if awake_ms - last >= self._isolations.term_ms(b)]
        for boot in over:
            del self._isolated[boot]
        return over

    def _pairs(
        self,
        jury: AbstractSet[int],
        speaking: AbstractSet[int],
        neighbours: Mapping[int, AbstractSet[int]],
        awake_ms: float,
    ) -> list[tuple[int, int]]:
        pairs = []
        heard = jury & speaking
        for accuser in sorted(heard):
            for boot, accusation in self._present(accuser, awake_ms).items():
                if boot not in heard or awake_ms - accusation.since_ms < self._mature_ms:
                    continue
                patient = awake_ms - accusation.since_ms < PATIENCE * self._mature_ms
                pending = any(self._majority(one, jury, neighbours, awake_ms, 0.0) for one in (accuser, boot))
                if not (patient and pending):
                    pairs.append((accuser, boot))
        for one, other in pairs:
            pair = (min(one, other), max(one, other))
            if pair not in self.parted(awake_ms):
                self._partings.strike(pair, awake_ms)
            self._parted[pair] = awake_ms
        return pairs

    def _present(self, accuser: int, awake_ms: float) -> dict[int, _Accusation]:
        """The accusations of `accuser` that were repeated lately."""
        accused = self._of.get(accuser, {})
        return {boot: entry for boot, entry in accused.items() if awake_ms - entry.last_ms < self._gap_ms}

    def _majority(
        self,
        boot: int,
        jury: AbstractSet[int],
        neighbours: Mapping[int, AbstractSet[int]],
        awake_ms: float,
        age_ms: float,
    ) -> int:
        """How many live neighbours have accused `boot` for at least `age_ms`; 0 unless they are two or more and a
        majority."""
        peers = neighbours.get(boot, frozenset()) & jury
        accusers = 0
        for peer in peers:
            entry = self._present(peer, awake_ms).get(boot)
            accusers += entry is not None and awake_ms - entry.since_ms >= age_ms
        return accusers if accusers >= 2 and 2 * accusers > len(peers) else 0

    def _most_accused(
        self, jury: AbstractSet[int], neighbours: Mapping[int, AbstractSet[int]], awake_ms: float
    ) -> int | None:
        votes = {b: self._majority(b, jury, neighbours, awake_ms, self._mature_ms) for b in jury}
        guilty = max(sorted(jury), key=lambda boot: votes[boot], default=None)
        return guilty if guilty is not None and votes[guilty] else None
