"""The fuzz targets: all decoders, and the `step` of each core. Each must accept any bytes without raising.

The seed frames and the cores come from a simulated cluster that goes through crashes, backfills and all kinds of
operations. A core receives a few hundred frames, so that state corrupted by one frame can cause a failure later, and is
then replaced by another snapshot.
"""

from __future__ import annotations

import copy
import random
from collections import defaultdict, deque
from contextlib import suppress
from functools import cache
from typing import Any, Final, NamedTuple

from tests.fuzz.mutants import FrameMutator, FuzzedCluster, run_workload, step
from tests.simulator.processes import SimulatedProcess
from zkv.core.protocol import messages, wire
from zkv.core.protocol.addresses import ClientRoute, ReaderRoute
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Delta, ShardMap

CORES: Final = {"node": "NodeProcess", "manager": "ManagerProcess", "client": "ClientProcess"}
NAMES: Final = ("decoders", *CORES)
FRAMES_PER_COPY: Final = 200
"""Number of frames that one copy of a core receives."""
LONGEST: Final = 4096
RARE_MESSAGES: Final = (
    messages.Refused(1, wire.BAD_REQUEST, "no"),
    messages.Fragment(1, 0, 2, wire.encode_header(wire.REQUEST, 0, 2**40, 0, 0)),
    messages.DigestPull(1, 0, [0], [1]),
    messages.Digests(1, [messages.DigestPage(0, [1], True)]),
    messages.Renew(2**40 - 1),
    messages.Accuse([2**40]),
    messages.Stop(),
    messages.StopAck(),
    messages.Rest(1, 500.0),
    messages.StatusPull(),
    messages.StatusPull(0),
    messages.Fence([0], [1]),
    messages.Fenced([0], [1]),
    messages.ReadRecall(1),
    *(messages.Resolve(verb, b"id", 0, 1) for verb in range(5)),
    messages.Resolve(messages.APPLY, b"id", 0, 1, [1]),
    messages.Admin("drain", {"name": "server2", "force": True}),
    messages.Admin("reset", {"shards": [0]}),
    messages.Admin("events", {"after": 0, "limit": 5}),
    messages.Admin("record", {"action": "flush", "keys": 1, "request": 1, "account": "a@b", "detail": "all keys"}),
    messages.Admin("declare-dead", {"boots": [2**40]}),
    *(messages.Admin(verb, {}) for verb in ("plan", "rebalance", "advise")),
)
"""Messages that the simulated cluster rarely or never sends."""


class Snapshot(NamedTuple):
    """A copy of a core, taken before one of its steps."""

    core: Any
    now_ms: float
    inbox: list[tuple[Any, bytes]]
    """The (source, frame) pairs of that step."""
    earlier: list[tuple[Any, bytes]]
    """The last few frames of each kind that the core received up to that step."""


class _Recorded(FuzzedCluster):
    """A cluster that takes snapshots of its cores before they receive frames of each kind."""

    def __init__(self) -> None:
        self.snapshots: dict[str, dict[int, list[Snapshot]]] = defaultdict(lambda: defaultdict(list))
        self._earlier: dict[SimulatedProcess, dict[int, deque[Any]]] = defaultdict(
            lambda: defaultdict(lambda: deque(maxlen=3))
        )
        super().__init__(1, 1.0)

    def _fuzz_copy(self, process: SimulatedProcess) -> None:
        inbox, earlier = [received for received in process.inbox if len(received[1]) <= LONGEST], self._earlier[process]
        for source, frame in inbox:
            earlier[frame[wire.KIND_OFFSET]].append((source, frame))
            kept = self.snapshots[type(process).__name__][frame[wire.KIND_OFFSET]]
            if self.mutants.rng.random() * len(kept) ** 2 < (100 if frame[wire.KIND_OFFSET] in wire.LONG else 1):
                with suppress(TypeError):  # a scan in progress cannot be copied
                    core = copy.deepcopy(process.core)  # type: ignore[attr-defined]
                    kept.append(
                        Snapshot(
                            core, process.now_ms(), inbox, [received for some in earlier.values() for received in some]
                        )
                    )


@cache
def _snapshots() -> dict[str, list[Snapshot]]:
    cluster = _Recorded()
    run_workload(cluster)
    found = {
        name: [received for some in cluster.snapshots[kind].values() for received in some]
        for name, kind in CORES.items()
    }
    return found | {"decoders": [received for some in found.values() for received in some]}


class Target:
    """The target with one of the `NAMES`. Its behaviour depends only on `seed` and the frames that it receives."""

    def __init__(self, name: str, seed: int) -> None:
        self._name = name
        self._mutants = FrameMutator(random.Random(seed))
        self._rng = self._mutants.rng
        self.frames = 0
        self._renew()

    def _renew(self) -> None:
        self._snapshot = self._rng.choice(_snapshots()[self._name])
        self._core = copy.deepcopy(self._snapshot.core) if self._name in CORES else None
        self._now_ms, self._source = self._snapshot.now_ms, self._snapshot.inbox[0][0]
        self._mutants.seen = [frame for _, frame in self._snapshot.earlier]

    def sample(self) -> bytes:
        """Return a frame that could arrive now, and use its source for the next `take`."""
        rng = self._rng
        self._source, frame = rng.choice(self._snapshot.inbox if rng.random() < 0.5 else self._snapshot.earlier)
        return (
            frame if rng.random() < 0.9 else messages.encode(rng.choice(RARE_MESSAGES), *wire.decode_header(frame)[1:])
        )

    def mutant(self) -> bytes:
        """Return a mutated `sample`."""
        return self._mutants.mutate(self.sample())

    def take(self, frame: bytes) -> None:
        """Feed one frame to the target."""
        if self._core is None:
            _decode(frame)
        else:
            rng, source = self._rng, self._source
            if isinstance(source, bytes) and rng.random() < 0.1:
                source = rng.choice((ClientRoute, ReaderRoute))(source)
            step(self._core, [(source, frame)], self._now_ms, rng)
            self._now_ms += rng.choices((0.01, 30.0, 1100.0), (97, 2.5, 0.5))[0]
        self.frames += 1
        if self.frames % FRAMES_PER_COPY == 0:
            self._renew()


_FRAME_DECODERS: Final = (wire.decode_header, wire.first_number, messages.read_single_write, messages.read_parts)
_BODY_DECODERS: Final[tuple[Any, ...]] = (
    *(messages.CODECS[record].decode for record in messages.KIND_OF),
    messages.CODECS[messages.SuffixesPart].decode,
    Delta.from_wire,
    lambda body: ShardMap.from_wire(body).check(),
    lambda body: ClusterSettings.from_wire(messages.CODECS[messages.Welcome].decode(body).settings),
)


def _decode(frame: bytes) -> None:
    """Pass a frame to every decoder, regardless of its kind."""
    body = None
    with suppress(wire.Malformed):
        body = wire.decode_body(frame)
    for given, decoders in ((frame, _FRAME_DECODERS), (body, _BODY_DECODERS)):
        for decoder in decoders:
            try:
                decoder(given)
            except wire.UNPARSABLE:
                pass
