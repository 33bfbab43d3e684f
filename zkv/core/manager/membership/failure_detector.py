"""Decides which silent nodes count as down, and allows for faults of the manager itself (SAFETY 31).

Silence is only a reason for suspicion: often the manager itself was paused. So silence is measured on the *awake* clock
of the detector, which advances only while the manager steps at its usual pace. After a pause of ten seconds no node
counts as more silent than before. If most nodes fall silent together, the likely cause is the manager's own network.
Then the manager waits for a longer time limit, or until a node that it hears accuses the silent ones too. Proofs of
death do not wait for this.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import inf

from zkv.core.settings import ClusterSettings

MASS_SILENCE_FACTOR = 5
"""Mass silence is believed after this many times `dead_ms`."""
REPLY_TIME_DECAY = 0.998
"""Each answer to a beacon reduces the longest answer time so far by this factor."""


class FailureDetector:
    """The silence of the watched nodes. In each step call `tick` first, then `heard` for what arrived."""

    def __init__(self, settings: ClusterSettings, now_ms: float) -> None:
        self._heartbeat_ms = settings.heartbeat_ms
        self.beacon_interval_ms: float = settings.heartbeat_ms
        """The present interval of beacons: the manager steps at least as often."""
        self._suspect_ms = settings.suspect_ms
        self._dead_ms = settings.dead_ms
        self._now_ms = now_ms
        self._paused = False
        self.beacon_sent_ms: float | None = None
        """When the last beacon left, if heartbeats answer beacons, else None. Answers count from then, as they may wait
        in a queue here."""
        self.reply_time_ms = max(settings.suspect_ms / 2, settings.round_trip_ms)
        """The longest time that answers to beacons took lately. It must not count as silence. The first value is a high
        guess."""
        self.awake_ms = 0.0
        """The awake clock: it stands still while the manager is paused."""
        self.in_mass_silence = False
        """Whether the last judgement was withheld because most nodes were silent at once."""
        self._oldest_ms = -inf
        """None of the nodes of the last `mark` was last heard before this."""
        self._heard_ms: dict[int, float] = {}
        self._allowance_ms: dict[int, float] = {}
        self._last_frame_ms: dict[int, float] = {}

    def tick(self, now_ms: float) -> None:
        """Advance the awake clock. A gap that is longer than a beacon interval plus a heartbeat interval is a pause of
        the manager.

        A pause does not count, as frames that arrived in it may still be on their way through the kernel. Pauses in a
        row mean that the machine is so busy that this is the usual pace. Then each counts as a heartbeat interval, or a
        death would never be seen.
        """
        gap = now_ms - self._now_ms
        self._now_ms = now_ms
        if gap <= self.beacon_interval_ms + self._heartbeat_ms:
            self.awake_ms += max(0.0, gap)
            self._paused = False
        else:
            self.awake_ms += self._heartbeat_ms if self._paused else 0.0
            self._paused = True

    def watch(self, boot: int, allowance_ms: float = 0.0) -> None:
        """Begin to watch `boot`. Until its first heartbeat `allowance_ms` of silence do not count, as it has to connect
        first."""
        self._heard_ms[boot] = self.awake_ms
        self._allowance_ms[boot] = allowance_ms

    def forget(self, boot: int) -> None:
        """Stop watching `boot`."""
        for table in (self._heard_ms, self._allowance_ms, self._last_frame_ms):
            table.pop(boot, None)

    def record_frame(self, boot: int, heartbeat: bool = True) -> None:
        """Note a heartbeat, or another frame, from `boot`. Ignored if `boot` is not watched."""
        if boot not in self._heard_ms:
            return
        if self.beacon_sent_ms is not None and heartbeat:
            self.reply_time_ms = max(REPLY_TIME_DECAY * self.reply_time_ms, self.awake_ms - self.beacon_sent_ms)
        self._heard_ms[boot] = self._last_frame_ms[boot] = (
            self.awake_ms if self.beacon_sent_ms is None else self.beacon_sent_ms
        )
        self._oldest_ms = min(self._oldest_ms, self._heard_ms[boot])
        if heartbeat:
            self._allowance_ms.pop(boot, None)

    def mark(self, boots: Collection[int]) -> None:
        """Choose the nodes that `all_heard` is about."""
        self._oldest_ms = min((self._heard_ms[boot] for boot in boots), default=inf)

    @property
    def all_heard(self) -> bool:
        """Whether it is certain, without a look at each, that no marked node is quiet."""
        return self.awake_ms - self._oldest_ms < self._suspect_ms

    def is_responsive(self, boot: int) -> bool:
        """Whether something came from `boot` within `suspect_ms`. That the node or the manager has just started does
        not count."""
        return boot in self._last_frame_ms and self.awake_ms - self._last_frame_ms[boot] < self._suspect_ms

    def silence_ms(self, boot: int) -> float:
        """How long `boot` has been silent while the manager was awake; negative within its allowance."""
        return self.awake_ms - self._heard_ms[boot] - self._allowance_ms.get(boot, 0.0)

    def is_quiet(self, boot: int) -> bool:
        """Whether nothing came for `suspect_ms`, without regard to allowances. This is enough for a probe."""
        return self.awake_ms - self._heard_ms[boot] >= self._suspect_ms

    def is_fresh(self, boot: int) -> bool:
        """Whether `boot` is under watch and not suspected."""
        return boot in self._heard_ms and self.silence_ms(boot) < self._suspect_ms

    def suspects(self, up: Collection[int]) -> list[int]:
        """Those of `up` that have been silent for `suspect_ms` or more."""
        return [boot for boot in up if self.silence_ms(boot) >= self._suspect_ms]

    def next_timeout_ms(self, up: Collection[int]) -> float:
        """How long it takes until the next node of `up` is suspected, or counts as dead, if it stays silent."""
        silences_ms = [self.silence_ms(boot) for boot in up]
        limits_ms = self._suspect_ms, self._dead_ms
        return min((limit - silent for silent in silences_ms for limit in limits_ms if silent < limit), default=inf)

    def find_down(self, up: Collection[int], is_reported: Callable[[int], bool]) -> list[int]:
        """The nodes of `up` whose silence counts as death. `accused(boot)`: whether a live node cannot reach it either.

        A node that was never heard does not prove that the manager's network works. So it counts as silent here,
        whatever its allowance.
        """
        silent = self.suspects(up)
        quiet = sum(map(self.is_quiet, up))
        was_mass_silence, self.in_mass_silence = (
            self.in_mass_silence,
            bool(silent) and quiet >= 2 and 2 * quiet > len(up),
        )
        if was_mass_silence and not self.in_mass_silence:
            self._extend_timeouts([boot for boot in silent if not is_reported(boot)])
        bound_ms = self._dead_ms * MASS_SILENCE_FACTOR
        return [
            boot
            for boot in silent
            if self.silence_ms(boot) >= self._dead_ms
            and (not self.in_mass_silence or self.silence_ms(boot) >= bound_ms or is_reported(boot))
        ]

    def _extend_timeouts(self, late: Collection[int]) -> None:
        """Some nodes are heard again after most were silent: the manager's own network was at fault. The heartbeats of
        the others may come in a moment, so they remain suspects and are not taken for down at once."""
        for boot in late:
            heard_ms = self.awake_ms - self._suspect_ms - self._allowance_ms.get(boot, 0.0)
            self._heard_ms[boot] = max(self._heard_ms[boot], heard_ms)
