"""What is fuzzed: all decoders, and the `step` of each core. Each takes any bytes, and must not raise.

The frames to begin with, and the cores, are taken from a simulated cluster that lives through crashes, fills and all
kinds of operations. A core gets a few hundred frames, so that what one has planted can go off later, and is then
replaced by a copy from another moment.
"""

from __future__ import annotations

import copy
import random
from collections import defaultdict, deque
from contextlib import suppress
from functools import cache
from typing import Any, Final, NamedTuple

from tests.fuzz.mutants import FrameMutator, FuzzedCluster, run_workload, step
from zkv.core.protocol import messages, wire
from zkv.core.protocol.addresses import ClientRoute, ReaderRoute
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Delta, ShardMap
from zkv.sim.processes import Process

CORES: Final = {"node": "NodeProcess", "manager": "ManagerProcess", "client": "ClientProcess"}
NAMES: Final = ("decoders", *CORES)
FRAMES_PER_COPY: Final = 200
"""Frames for one copy of a core."""
LONGEST: Final = 4096
RARE_MESSAGES: Final = (
    messages.Refused(1, wire.BAD_REQUEST, "no"),
    messages.Fragment(1, 0, 2, wire.encode_header(wire.REQUEST, 0, 2**40, 0, 0)),
    messages.Offer(0, 1, [1]),
    messages.Renew(2**40 - 1),
    messages.Accuse([2**40]),
    messages.Rest(1, 500.0),
    messages.StatusPull(),
    messages.Fence([0], [1]),
    messages.Fenced([0], [1]),
    messages.ReadRecall(1),
    messages.Admin("drain", {"name": "server2", "force": True}),
    messages.Admin("reset", {"shards": [0]}),
    messages.Admin("events", {"after": 0, "limit": 5}),
    messages.Admin("declare-dead", {"boots": [2**40]}),
    *(messages.Admin(verb, {}) for verb in ("plan", "rebalance", "advise")),
)
"""Messages that the simulated cluster hardly sends."""


class Snapshot(NamedTuple):
    """A core before one of its turns."""

    core: Any
    now_ms: float
    inbox: list[tuple[Any, bytes]]
    """The frames of this turn, with their sources."""
    earlier: list[tuple[Any, bytes]]
    """The last ones of each kind before."""


class _Recorded(FuzzedCluster):
    """Keeps the moments before frames of each kind."""

    def __init__(self) -> None:
        self.moments: dict[str, dict[int, list[Snapshot]]] = defaultdict(lambda: defaultdict(list))
        self._former: dict[Process, dict[int, deque[Any]]] = defaultdict(lambda: defaultdict(lambda: deque(maxlen=3)))
        super().__init__(1, 1.0)

    def _fuzz_copy(self, process: Process) -> None:
        due, former = [one for one in process.inbox if len(one[1]) <= LONGEST], self._former[process]
        for source, frame in due:
            former[frame[3]].append((source, frame))
            kept = self.moments[type(process).__name__][frame[3]]
            if self.mutants.rng.random() * len(kept) ** 2 < (100 if frame[3] in wire.LONG else 1):
                with suppress(TypeError):  # a walk over keys cannot be copied
                    core = copy.deepcopy(process.core)  # type: ignore[attr-defined]
                    kept.append(
                        Snapshot(core, process.now_ms(), due, [one for some in former.values() for one in some])
                    )


@cache
def _snapshots() -> dict[str, list[Snapshot]]:
    town = _Recorded()
    run_workload(town)
    found = {name: [one for some in town.moments[kind].values() for one in some] for name, kind in CORES.items()}
    return found | {"decoders": [one for some in found.values() for one in some]}


class Target:
    """One of `NAMES`. All that it does follows from `seed` and the frames that it is given."""

    def __init__(self, name: str, seed: int) -> None:
        self._name = name
        self._mutants = FrameMutator(random.Random(seed))
        self._rng = self._mutants.rng
        self.frames = 0
        self._renew()

    def _renew(self) -> None:
        self._moment = self._rng.choice(_snapshots()[self._name])
        self._core = copy.deepcopy(self._moment.core) if self._name in CORES else None
        self._now_ms, self._source = self._moment.now_ms, self._moment.inbox[0][0]
        self._mutants.seen = [frame for _, frame in self._moment.earlier]

    def sample(self) -> bytes:
        """A frame as it might come now. The next one that is taken comes from its source."""
        rng = self._rng
        self._source, frame = rng.choice(self._moment.inbox if rng.random() < 0.5 else self._moment.earlier)
        return (
            frame if rng.random() < 0.9 else messages.encode(rng.choice(RARE_MESSAGES), *wire.decode_header(frame)[1:])
        )

    def mutant(self) -> bytes:
        """The same with a change."""
        return self._mutants.mutate(self.sample())

    def take(self, frame: bytes) -> None:
        """Try one frame."""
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


_FRAME_DECODERS: Final = (
    wire.decode_header,
    wire.first_number,
    messages.read_single_reply,
    messages.read_single_write,
    messages.read_parts,
)
_BODY_DECODERS: Final[tuple[Any, ...]] = (
    *(messages.CODECS[record].decode for record in messages.KIND_OF),
    messages.read_single_get,
    messages.has_single_key,
    Delta.from_wire,
    lambda body: ShardMap.from_wire(body).check(),
    lambda body: ClusterSettings.from_wire(messages.CODECS[messages.Welcome].decode(body).settings),
)


def _decode(frame: bytes) -> None:
    """Give a frame to every decoder, whatever its kind."""
    body = None
    with suppress(wire.Malformed):
        body = wire.decode_body(frame)
    for given, decoders in ((frame, _FRAME_DECODERS), (body, _BODY_DECODERS)):
        for decoder in decoders:
            try:
                decoder(given)
            except wire.UNPARSABLE:
                pass
