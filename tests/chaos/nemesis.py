"""Inject faults into the clusters of a chaos test.

The nemesis kills, pauses and partitions nodes and the manager, and adds and drains nodes. It also deletes the manager's
state, truncates it, or replaces it with an old copy or with the state of another cluster.

If the cluster has a data directory, any nodes may be killed, and at times all of them are. Otherwise nodes are killed
only if, according to the current shard map, each shard keeps a replica on a healthy node.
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

from tests.chaos.outages import Fault
from zkv.errors import LaunchError, UsageError, ZkvError
from zkv.launcher.local_cluster import LocalCluster
from zkv.runtime.client.admin_link import AdminLink

MANAGER: Final = "manager"
PAUSES_S: Final = (0.1, 0.5, 1.0, 2.0, 3.0)
INTERVALS_S: Final = (0.3, 1.0, 2.0, 3.0)
HEAL_TIMEOUT_S: Final = 90.0
MIN_HEALTHY_NODES: Final = 2
"""Pauses and partitions leave at least this many nodes healthy."""
RESTART_S: Final = 10.0
"""Time limit for the launcher to restart the manager. It waits up to 2 s if the manager exited soon after its start."""
HEALING_S: Final = 4.0
"""How long the manager is left alone after an outage, including its startup, because only it can heal the cluster."""


def data_dir_of(run_dir: Path) -> Path:
    """Return where a cluster of the chaos test keeps its data."""
    return run_dir.with_name(f"{run_dir.name}-data")


class Nemesis:
    """Injects one fault after another into a cluster. The caller must call `step` frequently."""

    def __init__(
        self,
        cluster: LocalCluster,
        seed: int,
        *,
        name: str,
        other: LocalCluster | None = None,
        kills_only: bool = False,
    ) -> None:
        """Prepare the faults.

        The manager state of the cluster `other` may briefly replace that of `cluster`. With `kills_only`, the only
        fault is to kill one node, at longer intervals. Otherwise the data must be where `data_dir_of` says.
        """
        self.cluster = cluster
        self.other = other
        self._is_stored = data_dir_of(cluster.run_dir).exists()
        self._state = data_dir_of(cluster.run_dir) / MANAGER
        self._copy = cluster.run_dir / "old-state"
        """An older copy of the manager's state."""
        self.name = name
        self.rng = random.Random(f"{seed} {name}")
        self.faults: list[Fault] = []
        """The faults so far, with times in milliseconds of the monotonic clock."""
        self.log: list[tuple[float, str]] = []
        """(time in seconds of the monotonic clock, description) of each action."""
        self._current = Fault(0.0, "")
        """The fault that is being injected."""
        self._link = AdminLink(cluster.manager, timeout_s=1.0)
        self._nodes = len(cluster.names)
        self._due: list[tuple[float, Callable[[], None]]] = []
        """(time, function that undoes it) for each fault in progress."""
        self._disrupted: set[str] = set()
        """The processes that are paused or partitioned. The manager also stays in this set for `HEALING_S`."""
        self._next_s = time.monotonic() + 1.0
        kill = self._kill_one
        self._actions: tuple[Callable[[], None], ...] = (
            (kill,)
            if kills_only
            else (
                kill,
                kill,
                kill,
                self._kill_two,
                self._kill_all,
                self._pause,
                self._pause,
                self._isolate,
                self._partition_pair,
                self._partition_pair,
                self._kill_manager,
                self._restart_manager,
                self._pause_manager,
                self._isolate_manager,
                self._add,
                self._drain,
                self._back_up,
                self._restore,
                self._restore,
                self._lose,
                self._damage,
                self._swap_in_foreign_state,
            )
        )
        self._intervals_s: tuple[float, ...] = (4.0, 8.0) if kills_only else INTERVALS_S

    def step(self) -> None:
        """Undo the faults whose time is up, and inject the next one if it is due."""
        now_s = time.monotonic()
        for due_s, undo in [scheduled for scheduled in self._due if scheduled[0] <= now_s]:
            self._due.remove((due_s, undo))
            self._attempt(undo)
        if now_s >= self._next_s:
            was_healthy = self._is_healthy()
            self._current = Fault(1000 * time.monotonic(), "", was_healthy)
            self._attempt(self.rng.choice(self._actions))
            self._next_s = time.monotonic() + self.rng.choice(self._intervals_s)

    def heal(self) -> None:
        """Undo all faults and wait until the cluster is healthy. Raise `TimedOut` if it does not recover."""
        for _, undo in self._due:
            self._attempt(undo)
        self._due.clear()
        self.cluster.reconnect()
        self.cluster.wait_healthy(HEAL_TIMEOUT_S)
        self._link.close()

    def _is_healthy(self) -> bool:
        """Return whether the cluster has recovered from all earlier faults."""
        if self._disrupted:
            return False
        try:
            processes = self.cluster.status()["nodes"]
            status = self._link.status()
        except (ZkvError, OSError):
            return False
        # The manager may not have noticed the last kill yet.
        expected = {node["boot"] for node in processes if node["state"] != "left"}
        running = {node["boot"] for node in processes if node["up"]}
        members = {node["boot"] for node in status["nodes"] if node["state"] == "up"}
        return status["health"] == "healthy" and expected == running == members

    def _attempt(self, act: Callable[[], None]) -> None:
        try:
            act()
        except (LaunchError, UsageError) as error:
            self._log(f"refused: {error}")
        except (ZkvError, OSError) as error:  # for example while the manager creates its files
            self._log(f"failed: {error}")

    def _log(self, text: str) -> None:
        self.log.append((time.monotonic(), f"{self.name}: {text}"))

    def _record_fault(self, what: str, *names: str) -> None:
        self.faults.append(self._current._replace(kind=what))
        self._log(f"{what} {' '.join(names)}")

    def _later(self, after_s: float, undo: Callable[[], None]) -> None:
        self._due.append((time.monotonic() + after_s, undo))

    # --- Choosing nodes -----------------------------------------------------------------------------------------------

    def _up(self) -> list[str]:
        """Return the names of the running nodes that have no fault at the moment."""
        nodes: list[dict[str, Any]] = self.cluster.status()["nodes"]
        return sorted(node["name"] for node in nodes if node["up"] and node["name"] not in self._disrupted)

    def _may_lose(self, victims: list[str]) -> bool:
        """Return whether each shard keeps a replica on a healthy node if `victims` crash."""
        nodes: list[dict[str, Any]] = self.cluster.status()["nodes"]
        up = {node["boot"]: node["name"] for node in nodes if node["up"] and node["name"] not in self._disrupted}
        shard_map = self._link.map()
        return bool(shard_map.shards) and all(
            any(up.get(f"{boot:016x}") not in (None, *victims) for boot in shard.replicas) for shard in shard_map.shards
        )

    # --- Nodes and the manager ----------------------------------------------------------------------------------------

    def _kill(self, count: int) -> None:
        up = self._up()
        if len(up) <= count:
            return
        victims = self.rng.sample(up, count)
        if self._is_stored or self._may_lose(victims):
            self.cluster.kill(*victims)
            self._record_fault("kills" if count == 1 else "kills of two at once", *victims)

    def _kill_one(self) -> None:
        self._kill(1)

    def _kill_two(self) -> None:
        self._kill(2)

    def _kill_all(self) -> None:
        if victims := self._up():
            self.cluster.kill(*victims)
            self._record_fault("kills of all nodes", *victims)

    def _disrupt_for(self, names: list[str], after_s: float, undo: Callable[[], None]) -> None:
        self._disrupted.update(names)

        def restore() -> None:
            try:
                undo()
            finally:
                self._disrupted.difference_update(names)

        self._later(after_s, restore)

    def _victims(self, count: int) -> list[str]:
        """Return `count` nodes to pause or partition, or none if too few healthy nodes would be left."""
        up = self._up()
        return self.rng.sample(up, count) if len(up) >= count + MIN_HEALTHY_NODES else []

    def _pause(self) -> None:
        for victim in self._victims(1):
            self._pause_for(victim, self.rng.choice(PAUSES_S))

    def _pause_for(self, victim: str, seconds: float) -> None:
        self.cluster.pause(victim)
        self._record_fault("pauses", victim)
        self._disrupt_for([victim], seconds, lambda: self.cluster.resume(victim))

    def _isolate(self) -> None:
        for victim in self._victims(1):
            self.cluster.partition(victim)
            self._record_fault("nodes cut off", victim)
            self._disrupt_for([victim], self.rng.choice(PAUSES_S), self.cluster.reconnect)

    def _partition_pair(self) -> None:
        pair = self._victims(2)
        if pair:
            first, other = pair
            self.cluster.partition(first, apart_from=other)
            self._record_fault("pairs parted", first, other)
            self._disrupt_for([first, other], self.rng.choice(PAUSES_S), self.cluster.reconnect)

    def _kill_manager(self) -> None:
        if MANAGER not in self._disrupted:
            self.cluster.kill(MANAGER)
            self._record_fault("manager kills")
            self._let_heal()

    def _restart_manager(self) -> None:
        if MANAGER not in self._disrupted:
            self.cluster.restart_manager()
            self._record_fault("manager restarts")
            self._let_heal()

    def _pause_manager(self) -> None:
        if MANAGER not in self._disrupted:
            self.cluster.pause(MANAGER)
            self._record_fault("manager pauses")
            self._disrupt_manager_for(self.rng.choice(PAUSES_S), lambda: self.cluster.resume(MANAGER))

    def _isolate_manager(self) -> None:
        if MANAGER not in self._disrupted:
            self.cluster.partition(MANAGER)
            self._record_fault("manager cut off")
            self._disrupt_manager_for(self.rng.choice(PAUSES_S), self.cluster.reconnect)

    def _disrupt_manager_for(self, seconds: float, undo: Callable[[], None]) -> None:
        self._disrupted.add(MANAGER)

        def back() -> None:
            try:
                undo()
            finally:
                self._let_heal()

        self._later(seconds, back)

    def _let_heal(self) -> None:
        """Inject no fault into the manager for `HEALING_S`."""
        self._disrupt_for([MANAGER], HEALING_S, lambda: None)

    def _add(self) -> None:
        if MANAGER not in self._disrupted and len(self._up()) < self._nodes + 2:
            self._record_fault("nodes added", self.cluster.add(wait=False))

    def _drain(self) -> None:
        up = self._up()
        if MANAGER not in self._disrupted and len(up) >= self._nodes:
            victim = self.rng.choice(up)
            self.cluster.drain(victim, wait=False)
            self._record_fault("drains", victim)

    # --- The manager's state ------------------------------------------------------------------------------------------

    def _replace_state(self, change: Callable[[], None]) -> None:
        """Kill the manager, and call `change` on its state before the launcher restarts it."""
        deadline_s = time.monotonic() + RESTART_S
        while (pid := self.cluster.status()["manager"]["pid"]) is None:  # the launcher is about to restart it
            if time.monotonic() > deadline_s:
                raise AssertionError(f"the launcher did not restart the manager within {RESTART_S:g} s")
            time.sleep(0.05)
        os.kill(pid, signal.SIGSTOP)  # stop it first, because the launcher restarts it as soon as it exits
        try:
            change()
        finally:
            os.kill(pid, signal.SIGKILL)
        self._let_heal()

    def _install_state(self, source: Path) -> None:
        shutil.rmtree(self._state)
        shutil.copytree(source, self._state)

    def _back_up(self) -> None:
        """Copy the manager's state, unless it may be another cluster's: `_swap_in_foreign_state` restores this copy."""
        if MANAGER in self._disrupted:
            return
        shutil.rmtree(self._copy, ignore_errors=True)
        shutil.copytree(self._state, self._copy)
        self._log("state copied")

    def _restore(self) -> None:
        if MANAGER not in self._disrupted and self._copy.exists():
            self._replace_state(lambda: self._install_state(self._copy))
            self._record_fault("old states restored")

    def _lose(self) -> None:
        if MANAGER not in self._disrupted:
            self._replace_state(lambda: shutil.rmtree(self._state))
            self._record_fault("states lost")

    def _damage(self) -> None:
        if MANAGER not in self._disrupted:
            self._replace_state(self._truncate_files)
            self._record_fault("states damaged")

    def _truncate_files(self) -> None:
        """Truncate each state file at a random point."""
        for file in self._state.iterdir():
            os.truncate(file, int(file.stat().st_size * self.rng.random()))

    def _swap_in_foreign_state(self) -> None:
        """Briefly run the manager on the state of another cluster."""
        if self.other is None or MANAGER in self._disrupted or len(self._up()) < self._nodes:
            return
        self._back_up()
        source = data_dir_of(self.other.run_dir) / MANAGER
        self._replace_state(lambda: self._install_state(source))
        self._record_fault("managers of another cluster")
        self._disrupt_manager_for(1.5, lambda: self._replace_state(lambda: self._install_state(self._copy)))
