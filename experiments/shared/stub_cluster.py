"""Run the production manager core among many stub nodes, in virtual time.

The stubs send real frames: they join, send heartbeats, and report activations and backfills after fixed delays. They
hold no data, send no peer reports and never retry. Stubs without a relay pull the changes that are not published;
traffic between relays is not counted. One production node core with a WAL receives every map change.

As in `zkv.runtime.manager.server`, the manager steps as soon as a frame has arrived. A step takes as much virtual time
as it took CPU time, so a slow manager finds more frames at its next step. Sockets and the disk cost nothing.
"""

from __future__ import annotations

import heapq
import random
import time
from collections import Counter, defaultdict
from typing import Any, Final

from zkv import __version__
from zkv.core.manager.effects import Persist, Publish, Send
from zkv.core.manager.manager import Manager
from zkv.core.mapsync.relay_tree import is_published
from zkv.core.node.node import Node
from zkv.core.protocol import messages, wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import Active, Awake, Filled, Join, Load, MapPull
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Delta

CLUSTER: Final = 0xC1
FIRST_BOOT: Final = 2**60
WALL_MS: Final = 1_798_000_000_000
HOST_NODES: Final = 10
ZONES: Final = 5
ACTIVE_MS: Final = 5.0
FILL_MS: Final = 100.0
LIMIT_MS: Final = 300_000.0
LOAD: Final = Load(10**6, 3 * 10**8, 10**9, 500, 4 * 10**8, 10**10, cluster_ms=WALL_MS)


class StubCluster:
    """A formed cluster of `nodes` stub nodes. `sums` holds the counters since `begin`."""

    def __init__(self, nodes: int, shards: int) -> None:
        settings = ClusterSettings(nodes=nodes, replicas=3, shards=shards)
        self.manager = Manager(settings, 1, "tcp://m:1", "tcp://m:2", None, CLUSTER, 0.0, founding=True)
        self.node = Node("server0", FIRST_BOOT, "tcp://10.0.0.1:5560", disk=True)
        self.now_ms = 0.0
        self.has_clients = True
        self.silent: set[int] = set()
        self._random = random.Random(1)
        self._heartbeats: dict[int, bytes] = {}
        self._coming: list[tuple[float, int, bytes]] = []
        """A heap of (time, sender, frame). An empty frame stands for the sender's next heartbeat."""
        self.begin()
        self.add(nodes, 0.0)
        self.settle()

    def begin(self) -> None:
        """Reset the counters."""
        self.sums: Counter[str] = Counter()
        self.began_ms = self.changed_ms = self.now_ms
        self.longest_ms = 0.0

    def add(self, count: int, within_ms: float) -> None:
        """Start nodes, one after the other."""
        for turn in range(count):
            number = len(self._heartbeats)
            boot, (host, place) = FIRST_BOOT + number, divmod(number, HOST_NODES)
            about = f"server{number}", f"tcp://10.0.{host}.1:{5560 + place}", f"zone{host % ZONES}"
            after_ms = within_ms * turn / count
            join = Join(*about, bound=True, stack=FIRST_BOOT + host, host=f"host{host}", version=__version__)
            self._send(after_ms, boot, join)
            self._heartbeats[boot] = messages.encode(LOAD, CLUSTER, boot, 1, 0)
            after_ms += self._random.uniform(0, self.manager.settings.heartbeat_ms)
            heapq.heappush(self._coming, (self.now_ms + after_ms, boot, b""))

    def run(self, duration_ms: float) -> None:
        """Let time pass."""
        until_ms = self.now_ms + duration_ms
        while self.now_ms < until_ms:
            self.step()

    def settle(self) -> None:
        """Run until the cluster is healthy and the manager announces idle mode."""
        before = self.sums["rests"]
        while self.sums["rests"] == before:
            self.step()
        assert self.manager.health().health == "healthy"
        self.manager.check_invariants()

    def step(self) -> None:
        """Run the manager's next step and let the stubs react to it."""
        manager, sums = self.manager, self.sums
        if self.now_ms - self.began_ms > LIMIT_MS:
            raise TimeoutError(f"cluster did not stabilise: {manager.health()}")
        resting = manager.idle_mode.is_idle and not self.has_clients
        wake_ms = manager.next_wake_ms if resting else min(manager.next_wake_ms, self._coming[0][0])
        self.now_ms = max(self.now_ms, wake_ms)
        frames = self._arrived(resting)
        sums["heard_bytes"] += sum(len(frame) for _, frame in frames)
        began_s = time.process_time()
        effects = manager.step(frames, self.now_ms, (), WALL_MS + int(self.now_ms))
        took_ms = 1000 * (time.process_time() - began_s)
        self.now_ms += took_ms
        self.longest_ms = max(self.longest_ms, took_ms)
        sums["manager_us"] += round(1000 * took_ms)
        for effect in effects:
            match effect:
                case Persist() if effect.delta is not None:
                    self._work(effect.delta)
                    self._spread(effect.delta)
                case Publish(frame):
                    self._published(frame)
                case Send(route, frame):
                    sums["sent_bytes"] += len(frame)
                    if int(route) == FIRST_BOOT and not self.node.map.version:
                        self.node.step([(MANAGER, frame)], self.now_ms)
                        self.node.wal.take_append()

    def _arrived(self, resting: bool) -> list[tuple[bytes, bytes]]:
        frames = [(b"", frame) for frame in self._heartbeats.values()] if resting else []
        while self._coming[0][0] <= self.now_ms:
            at_ms, boot, frame = heapq.heappop(self._coming)
            if boot in self.silent:
                continue
            if frame:
                frames.append((b"%d" % boot, frame))
                continue
            heapq.heappush(self._coming, (at_ms + self.manager.settings.heartbeat_ms, boot, b""))
            if not resting:
                frames.append((b"", self._heartbeats[boot]))
        return frames

    def _published(self, frame: bytes) -> None:
        sums, kind = self.sums, wire.decode_header(frame).kind
        sums["sent_bytes"] += len(frame) * (len(self.manager.map.members) - len(self.silent))
        if kind == wire.REST:
            sums["rests"] += 1
            if self.has_clients:
                self._send(0.0, FIRST_BOOT, Awake())

    def _spread(self, delta: Delta) -> None:
        manager, sums = self.manager, self.sums
        frame = wire.encode(wire.MAP_DELTA, CLUSTER, 1, 0, delta.version, delta.to_wire())
        if not is_published(delta, len(frame) - wire.HEADER.size, manager.map):
            for boot in manager.map.members:
                if not manager.roster.relay_of(boot).boot:
                    self._send(0.0, boot, MapPull(), delta.base)
        if self.node.map.version:
            began_s = time.process_time()
            self.node.step([(MANAGER, frame)], self.now_ms)
            append = self.node.wal.take_append()
            sums["logged_bytes"] += 0 if append is None else len(append.body)
            sums["node_us"] += round(1e6 * (time.process_time() - began_s))
            sums.update(deltas=1, delta_bytes=len(frame))
            assert self.node.map.version == self.manager.map.version

    def _work(self, delta: Delta) -> None:
        """Schedule the primaries' reports that the changed shards are active and that their learners are backfilled."""
        self.changed_ms = self.now_ms
        reports: defaultdict[tuple[int, int], list[int]] = defaultdict(list)
        for number, shard in delta.shards.items():
            self.sums["fills"] += len(shard.learners)
            for learner in (0, *shard.learners):
                reports[shard.primary, learner].append(number)
        for (primary, learner), numbers in reports.items():
            epochs = [delta.shards[number].epoch for number in numbers]
            report = Filled(learner, numbers, epochs) if learner else Active(numbers, epochs)
            self._send(FILL_MS if learner else ACTIVE_MS, primary, report)

    def _send(self, after_ms: float, boot: int, message: tuple[Any, ...], known: int = 0) -> None:
        heapq.heappush(self._coming, (self.now_ms + after_ms, boot, messages.encode(message, CLUSTER, boot, 1, known)))
