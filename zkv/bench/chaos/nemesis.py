"""Disturbs the clusters of a campaign: kills, pauses and cuts off nodes and the manager, adds and drains nodes, and
replaces the manager's state by an old copy, a damaged one, another cluster's, or nothing.

zkv's promises hold as long as one in-sync copy of each shard survives. So nodes are killed only if, by the current
shard map, each shard keeps a copy on an undisturbed node.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from zkv.bench.chaos.outages import Fault
from zkv.errors import LaunchError, UsageError, ZkvError
from zkv.launcher.local_cluster import LocalCluster
from zkv.runtime.client.admin_link import AdminLink

MANAGER: Final = "manager"
PAUSES_S: Final = (0.1, 0.5, 1.0, 2.0, 3.0)
REST_S: Final = (0.3, 1.0, 2.0, 3.0)
MENDED_S: Final = 90.0
WELL: Final = 2
"""Pauses and partitions leave at least this many nodes undisturbed."""
RESTART_S: Final = 10.0
"""The launcher waits up to 2 s before it starts a manager again that has ended early."""
HEALING_S: Final = 4.0
"""After an outage the manager is left undisturbed for so long, its start included, because nobody else heals the
cluster."""


class Tormentor:
    """Disturbs a cluster in one way after the other. Call `step` often."""

    def __init__(
        self,
        cluster: LocalCluster,
        seed: int,
        *,
        name: str,
        other: LocalCluster | None = None,
        kills_only: bool = False,
    ) -> None:
        """`other`: a cluster whose manager's state may replace this one's for a moment."""
        self.cluster = cluster
        self.other = other
        self._state = cluster.run_dir / "state"
        self._copy = cluster.run_dir / "old-state"
        """An older copy of the manager's state."""
        self.name = name
        self.rng = random.Random(f"{seed} {name}")
        self.faults: list[Fault] = []
        """In milliseconds of the monotonic clock."""
        self.story: list[tuple[float, str]] = []
        """(time in seconds of the monotonic clock, what was done)."""
        self._begun = Fault(0.0, "")
        """What is being done now."""
        self._link = AdminLink(cluster.manager, timeout_s=1.0)
        self._nodes = len(cluster.names)
        self._due: list[tuple[float, Callable[[], None]]] = []
        """What has to be undone, and when."""
        self._unwell: set[str] = set()
        self._next_s = time.monotonic() + 1.0
        kill = self._kill_one
        self._acts: tuple[Callable[[], None], ...] = (
            (kill,)
            if kills_only
            else (
                kill,
                kill,
                kill,
                self._kill_two,
                self._pause,
                self._pause,
                self._cut_off,
                self._quarrel,
                self._quarrel,
                self._kill_manager,
                self._restart_manager,
                self._pause_manager,
                self._cut_manager,
                self._add,
                self._drain,
                self._back_up,
                self._restore,
                self._restore,
                self._lose,
                self._damage,
                self._confuse,
            )
        )
        self._rest_s: tuple[float, ...] = (4.0, 8.0) if kills_only else REST_S

    def step(self) -> None:
        """Undo what is due to be undone, and do the next thing if it is time."""
        now_s = time.monotonic()
        for due_s, undo in [one for one in self._due if one[0] <= now_s]:
            self._due.remove((due_s, undo))
            self._try(undo)
        if now_s >= self._next_s:
            self._try(self.rng.choice(self._acts))
            self._next_s = time.monotonic() + self.rng.choice(self._rest_s)

    def mend(self) -> None:
        """Undo everything, and wait until the cluster is healthy. Raises TimedOut if it does not get there."""
        for _, undo in self._due:
            self._try(undo)
        self._due.clear()
        self.cluster.reconnect()
        self.cluster.wait_healthy(MENDED_S)
        self._link.close()

    def _try(self, act: Callable[[], None]) -> None:
        self._begun = Fault(1000 * time.monotonic(), "", calm=not self._unwell)
        try:
            act()
        except (LaunchError, UsageError) as error:
            self._tell(f"refused: {error}")
        except (ZkvError, OSError) as error:  # for example while the manager creates its files
            self._tell(f"not possible: {error}")

    def _tell(self, text: str) -> None:
        self.story.append((time.monotonic(), f"{self.name}: {text}"))

    def _did(self, what: str, *names: str) -> None:
        self.faults.append(self._begun._replace(kind=what))
        self._tell(f"{what} {' '.join(names)}")

    def _later(self, after_s: float, undo: Callable[[], None]) -> None:
        self._due.append((time.monotonic() + after_s, undo))

    # --- choosing nodes --------------------------------------------------------------------------------------------

    def _up(self) -> list[str]:
        """Names of running nodes that are not disturbed now."""
        nodes: list[dict[str, Any]] = self.cluster.status()["nodes"]
        return sorted(node["name"] for node in nodes if node["up"] and node["name"] not in self._unwell)

    def _may_lose(self, victims: list[str]) -> bool:
        """Whether each shard keeps a copy on an undisturbed node if the victims die."""
        nodes: list[dict[str, Any]] = self.cluster.status()["nodes"]
        up = {node["boot"]: node["name"] for node in nodes if node["up"] and node["name"] not in self._unwell}
        shard_map = self._link.map()
        return bool(shard_map.shards) and all(
            any(up.get(f"{boot:016x}") not in (None, *victims) for boot in shard.replicas) for shard in shard_map.shards
        )

    # --- nodes and the manager -------------------------------------------------------------------------------------

    def _kill(self, count: int) -> None:
        up = self._up()
        if len(up) <= count:
            return
        victims = self.rng.sample(up, count)
        if self._may_lose(victims):
            self.cluster.kill(*victims)
            self._did("kills" if count == 1 else "kills of two at once", *victims)

    def _kill_one(self) -> None:
        self._kill(1)

    def _kill_two(self) -> None:
        self._kill(2)

    def _unwell_for(self, names: list[str], after_s: float, undo: Callable[[], None]) -> None:
        self._unwell.update(names)

        def well_again() -> None:
            try:
                undo()
            finally:
                self._unwell.difference_update(names)

        self._later(after_s, well_again)

    def _victims(self, count: int) -> list[str]:
        """Nodes for a pause or a partition; none if too few undisturbed ones would be left."""
        up = self._up()
        return self.rng.sample(up, count) if len(up) >= count + WELL else []

    def _pause(self) -> None:
        for victim in self._victims(1):
            self._pause_for(victim, self.rng.choice(PAUSES_S))

    def _pause_for(self, victim: str, seconds: float) -> None:
        self.cluster.pause(victim)
        self._did("pauses", victim)
        self._unwell_for([victim], seconds, lambda: self.cluster.resume(victim))

    def _cut_off(self) -> None:
        for victim in self._victims(1):
            self.cluster.partition(victim)
            self._did("nodes cut off", victim)
            self._unwell_for([victim], self.rng.choice(PAUSES_S), self.cluster.reconnect)

    def _quarrel(self) -> None:
        pair = self._victims(2)
        if pair:
            one, other = pair
            self.cluster.partition(one, apart_from=other)
            self._did("pairs parted", one, other)
            self._unwell_for([one, other], self.rng.choice(PAUSES_S), self.cluster.reconnect)

    def _kill_manager(self) -> None:
        if MANAGER not in self._unwell:
            self.cluster.kill(MANAGER)
            self._did("manager kills")
            self._let_heal()

    def _restart_manager(self) -> None:
        if MANAGER not in self._unwell:
            self.cluster.restart_manager()
            self._did("manager restarts")
            self._let_heal()

    def _pause_manager(self) -> None:
        if MANAGER not in self._unwell:
            self.cluster.pause(MANAGER)
            self._did("manager pauses")
            self._manager_away_for(self.rng.choice(PAUSES_S), lambda: self.cluster.resume(MANAGER))

    def _cut_manager(self) -> None:
        if MANAGER not in self._unwell:
            self.cluster.partition(MANAGER)
            self._did("manager cut off")
            self._manager_away_for(self.rng.choice(PAUSES_S), self.cluster.reconnect)

    def _manager_away_for(self, seconds: float, undo: Callable[[], None]) -> None:
        self._unwell.add(MANAGER)

        def back() -> None:
            try:
                undo()
            finally:
                self._let_heal()

        self._later(seconds, back)

    def _let_heal(self) -> None:
        self._unwell_for([MANAGER], HEALING_S, lambda: None)

    def _add(self) -> None:
        if MANAGER not in self._unwell and len(self._up()) < self._nodes + 2:
            self._did("nodes added", self.cluster.add(wait=False))

    def _drain(self) -> None:
        up = self._up()
        if MANAGER not in self._unwell and len(up) >= self._nodes:
            victim = self.rng.choice(up)
            self.cluster.drain(victim, wait=False)
            self._did("drains", victim)

    # --- the manager's state ---------------------------------------------------------------------------------------

    def _replace_state(self, change: Callable[[], None]) -> None:
        """Kill the manager, and change its state before the launcher starts it again."""
        deadline_s = time.monotonic() + RESTART_S
        while (pid := self.cluster.status()["manager"]["pid"]) is None:  # the launcher starts it again in a moment
            if time.monotonic() > deadline_s:
                raise AssertionError(f"the launcher has not started the manager again within {RESTART_S:g} s")
            time.sleep(0.05)
        os.kill(pid, signal.SIGSTOP)  # first stop it: the launcher restarts it as soon as it is dead
        try:
            change()
        finally:
            os.kill(pid, signal.SIGKILL)
        self._let_heal()

    def _take(self, source: Path) -> None:
        shutil.rmtree(self._state)
        shutil.copytree(source, self._state)

    def _back_up(self) -> None:
        """Copy the state, unless it may be another cluster's at the moment: `_confuse` puts the copy back."""
        if MANAGER in self._unwell:
            return
        shutil.rmtree(self._copy, ignore_errors=True)
        shutil.copytree(self._state, self._copy)
        self._tell("state copied")

    def _restore(self) -> None:
        if MANAGER not in self._unwell and self._copy.exists():
            self._replace_state(lambda: self._take(self._copy))
            self._did("old states restored")

    def _lose(self) -> None:
        if MANAGER not in self._unwell:
            self._replace_state(lambda: shutil.rmtree(self._state))
            self._did("states lost")

    def _damage(self) -> None:
        if MANAGER not in self._unwell:
            self._replace_state(self._cut_files)
            self._did("states damaged")

    def _cut_files(self) -> None:
        """Truncate each file at a random point."""
        for file in self._state.iterdir():
            os.truncate(file, int(file.stat().st_size * self.rng.random()))

    def _confuse(self) -> None:
        """For a moment another cluster's manager listens at this one's port."""
        if self.other is None or MANAGER in self._unwell or len(self._up()) < self._nodes:
            return
        self._back_up()
        source = self.other.run_dir / "state"
        self._replace_state(lambda: self._take(source))
        self._did("managers of another cluster")
        self._manager_away_for(1.5, lambda: self._replace_state(lambda: self._take(self._copy)))
