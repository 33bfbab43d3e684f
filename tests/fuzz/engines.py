"""Three fuzzing engines that generate frames for a target. Each propagates the target's exceptions."""

from __future__ import annotations

import sys
import tempfile

import hypothesis
from hypothesis import strategies as st

from tests.fuzz.mutants import body_start, change_at, places
from tests.fuzz.targets import LONGEST, Target
from tests.unit.core.frames import BODIES
from zkv.core.protocol import wire


def mutants(target: Target, frames: int, seed: int) -> None:
    """Feed real frames with random changes to their bits, numbers, types, lengths, kinds and senders."""
    for _ in range(frames):
        target.take(target.mutant())


def generated(target: Target, frames: int, seed: int) -> None:
    """Feed real frames in which Hypothesis has replaced one item."""
    changes: list[tuple[int, object]] = []

    @hypothesis.seed(seed)
    @hypothesis.settings(
        max_examples=frames, database=None, deadline=None, suppress_health_check=list(hypothesis.HealthCheck)
    )
    @hypothesis.given(st.tuples(st.integers(0, 1000), BODIES))
    def draw(change: tuple[int, object]) -> None:
        changes.append(change)  # a core is stateful, so Hypothesis cannot replay a frame

    draw()
    for number, item in changes:
        frame = target.sample()
        body = wire.decode_body(frame, body_start(frame))
        found = places(body)
        target.take(frame[: body_start(frame)] + wire.pack(change_at(body, found[number % len(found)], lambda _: item)))  # noqa: B023  # called at once


def guided(target: Target, frames: int, seed: int) -> None:
    """Run libFuzzer through Atheris, which mutates the frames that reached new branches. Exits the process."""
    import atheris

    def mutate(frame: bytes, most: int, chance: int) -> bytes:
        changed: bytes = (
            atheris.Mutate(frame, most) if chance % 4 and len(frame) > wire.HEADER.size else target.mutant()
        )
        return changed[:most]

    options = f"-runs={frames} -seed={seed} -max_len={LONGEST} -artifact_prefix={tempfile.gettempdir()}/zkv-"
    atheris.Setup([sys.argv[0], *options.split()], target.take, custom_mutator=mutate)
    atheris.Fuzz()
