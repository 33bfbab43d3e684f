"""A campaign whose nodes have disks. Again and again all of them end at once, and come back with their data.

The rest is as in other campaigns, and faults hit while the nodes return, too. If the manager ends with them some of
their machines may do so as well: then their disks lack what was written in the last moments. As long as one member of
each set has everything, nothing may be lost; and at the end, when all nodes are back, every key must be readable.

(Nothing here expires: after a full stop cluster time goes on by the wall clock, and the clocks of the simulation differ
by far more than real ones.)
"""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from typing import Any, Final

from zkv.core.settings import ClusterSettings
from zkv.linearizability import Violation
from zkv.sim.cluster import World
from zkv.sim.processes import LOST_NOTES, WALL_MS, ClientProcess, Drive, ManagerProcess, Process
from zkv.sim.run import Campaign

STORM_MS: Final = 6000.0
OVERFLOWING: Final = 0.5
"""Part of the runs in which values leave memory."""
LIMIT_BYTES: Final = 10**6
COPIED: Final = 0.3
"""After how many full stops somebody copies a machine."""
TWIN: Final = "twin"
TWIN_MS: Final = 40.0
PADDING: Final = "." * 300
EVERY_MS: Final = (500.0, 3500.0)
"""Time between two full stops."""
BACK_MS: Final = 20_000.0
"""Within this time after the last fault every shard has a living member again."""


class DiskWorld(World):
    """A world whose nodes have disks."""

    has_drives = True

    def __init__(self, *given: Any, **named: Any) -> None:
        self.twins: dict[bytes, int] = {}
        """Route of a node on a copied machine -> boot id of the original."""
        super().__init__(*given, **named)

    def take_turn(self, process: Process) -> None:
        """A copy is heard only while its original is: nobody could tell it from the next start (SAFETY 36)."""
        if self.twins and isinstance(process, ManagerProcess):
            detector, soon_ms = process.core.roster._detector, self.settings.suspect_ms / 2
            lately = {boot for boot, sign_ms in detector._sign_ms.items() if detector.awake_ms - sign_ms < soon_ms}
            lately = {boot for boot in lately if self.by_boot[boot].alive}
            process.inbox = [one for one in process.inbox if one[0] not in self.twins or self.twins[one[0]] in lately]
        super().take_turn(process)

    def start_manager(self) -> ManagerProcess:
        manager = super().start_manager()
        manager.wall_ms = max(manager.wall_ms, int(self.clockwork.now_ms) + WALL_MS)
        return manager


class DiskCampaign(Campaign):
    """A run from one seed in which all nodes end at once, several times."""

    def __init__(self, seed: int, world_class: type[World] = DiskWorld) -> None:
        super().__init__(seed, world_class)
        self.own = random.Random(seed ^ 0xD15C)
        self.storm_ms = STORM_MS
        self.world.supervised = False  # whoever starts the nodes ends with them
        self.logs = self.counters = []  # a machine may take the last moments with it
        self.long = self.world.settings.overflow == "disk"
        """Whether values are long enough to leave memory."""
        self.world.kept_bytes = self.own.choice((1, 2000, 6000))

    def _adjusted(self, settings: ClusterSettings) -> ClusterSettings:
        settings = replace(settings, on_loss="keep", memory_limit_bytes=0)
        if self.rng.random() < OVERFLOWING:
            settings = replace(settings, overflow="disk", memory_limit_bytes=LIMIT_BYTES, eviction="none")
        return settings

    def _value(self, op: int) -> Any:
        value = super()._value(op)
        return value + PADDING if self.long and isinstance(value, str) else value

    def _form(self) -> None:
        super()._form()
        self._stop_later()

    def _expire(self, client: ClientProcess, keys: list[str]) -> None:
        self._read(client, keys)

    # --- full stops ------------------------------------------------------------------------------------------------

    def _stop_later(self) -> None:
        self.world.clockwork.after(self.own.uniform(*EVERY_MS), self._stop)

    def _copy(self) -> None:
        """Start a node on a copy of the machine of another one, which goes on (SAFETY 36)."""
        world, roster = self.world, self.world.manager.core.roster
        running = [name for name, process in sorted(world.nodes.items()) if roster.speaks(process.boot)]
        if self.storm and running and world.manager.alive and world.drives is not None:
            name = self.own.choice(running)
            original = world.drives[name]
            copy = world.drives[TWIN] = Drive()
            copy += original
            copy.segments += original.segments
            world.start_node(TWIN)
            assert isinstance(world, DiskWorld)
            world.twins[world.nodes[TWIN].pid.encode()] = world.nodes[name].boot
            world.fired["machines copied"] += 1
            world.clockwork.after(TWIN_MS, self._end_copy)

    def _end_copy(self) -> None:
        """If the original fell silent its copy would be taken for its next start."""
        world = self.world
        if TWIN in world.nodes and world.drives is not None:
            if world.nodes[TWIN].alive:
                world.crash_node(TWIN)
            del world.nodes[TWIN], world.drives[TWIN]

    def _stop(self) -> None:
        """End all nodes at once, and mostly the manager."""
        self._end_copy()
        if not self.storm:
            return
        if self.own.random() < COPIED:
            self.world.clockwork.after(self.own.uniform(*EVERY_MS), self._copy)
        world, own = self.world, self.own
        world.fired["full stops"] += 1
        at_once = world.manager.alive and own.random() < 0.7
        if at_once:
            world.crash_manager()
            world.clockwork.after(own.choice((1.0, 100.0, 1000.0)), self.faults.revive_manager)
        dead = [name for name, process in sorted(world.nodes.items()) if process.alive]
        for name in dead:
            world.crash_node(name)
        if at_once:
            self._take_machines(dead)
        for name in dead:
            if not world.torn or own.random() < 0.9:  # else another fault may start it again, or the end
                world.clockwork.after(own.choice((5.0, 50.0, 500.0, 3500.0)), partial(self._start, name))
        self._stop_later()

    def _take_machines(self, names: list[str]) -> None:
        """Have some disks lose what was written last, and leave one member of each set with everything."""
        world, own = self.world, self.own
        assert world.drives is not None
        spared: set[int] = set()
        for shard in world.map.shards:
            spared.add(own.choice(shard.replicas))
        for name in names:
            if world.nodes[name].boot not in spared and own.random() < 0.5:
                drive, lost = world.drives[name], own.randrange(LOST_NOTES)
                drive.lose(max(world.nodes[name].synced, len(drive) - lost))
                world.torn.add(name)
                world.fired["machines that ended"] += 1

    def _start(self, name: str) -> None:
        if not self.world.nodes[name].alive:
            self.world.start_node(name)

    def _calm(self) -> None:
        """All nodes come back in the end."""
        self._end_copy()
        for name in sorted(self.world.nodes):
            self._start(name)
        super()._calm()

    def _declare_dead(self) -> None:
        """No operator says that a node is gone for good: all come back."""

    def _finish(self) -> None:
        if not self._wait(lambda: not self._lost(), BACK_MS):
            raise Violation(f"all nodes are back with their data, and shards {self._lost()} are lost: {self._story()}")
        super()._finish()

    def _lost(self) -> list[int]:
        """Shards without a living member."""
        world = self.world
        alive = {boot for boot, process in world.by_boot.items() if process.alive}
        return [number for number, shard in enumerate(world.map.shards) if alive.isdisjoint(shard.replicas)]


__all__ = ["DiskCampaign"]
