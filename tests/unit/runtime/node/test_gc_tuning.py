"""A node's garbage collector traverses only new objects, and never revisits the survivors."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from typing import Any

import pytest

from zkv.runtime.node import gc_tuning


@pytest.fixture
def collected() -> Iterator[list[int]]:
    """Configure the collector, and yield the list of the generations that it collects from then on."""
    generations: list[int] = []

    def on_collection(phase: str, info: dict[str, Any]) -> None:
        if phase == "stop":
            generations.append(info["generation"])

    thresholds = gc.get_threshold()
    gc_tuning.configure()
    gc.callbacks.append(on_collection)
    yield generations
    gc.callbacks.remove(on_collection)
    gc.set_threshold(*thresholds)
    gc.unfreeze()


def test_survivors_are_frozen_and_only_young_generation_is_collected(collected: list[int]) -> None:
    kept: list[list[int]] = []
    before = gc.get_freeze_count()
    for _ in range(50):
        kept += [[n] for n in range(gc_tuning.YOUNG_THRESHOLD // 2)]  # lists, because the collector tracks them
        gc_tuning.collect_and_freeze()
    assert set(collected) == {0}
    assert len(collected) >= 25
    assert gc.get_freeze_count() - before >= len(kept) - 2 * gc_tuning.YOUNG_THRESHOLD
    assert gc.get_count()[1:] == (0, 0)


class Cycle:
    """An object that forms a reference cycle."""

    def __init__(self) -> None:
        self.itself = self


def test_new_cycles_are_collected_and_frozen_objects_freed_by_refcount(collected: list[int]) -> None:
    stays = Cycle()
    stays_on = weakref.ref(stays)
    dropped = weakref.ref(Cycle())
    kept = [[n] for n in range(2 * gc_tuning.YOUNG_THRESHOLD)]
    gc_tuning.collect_and_freeze()
    assert dropped() is None
    frozen = gc.get_freeze_count()
    kept.clear()
    assert gc.get_freeze_count() <= frozen - gc_tuning.YOUNG_THRESHOLD
    stays.itself = None  # type: ignore[assignment]  # no cycle any more
    del stays
    assert stays_on() is None


def test_freeing_frozen_objects_does_not_delay_collection(collected: list[int]) -> None:
    """CPython's own threshold counts allocations minus deallocations, so overwriting entries never reaches it."""
    table = {number: (number, 0, 0) for number in range(20_000)}
    gc_tuning.collect_and_freeze()
    for number in range(20_000):
        table[number] = (number, 1, 0)
    collected.clear()
    gc_tuning.collect_and_freeze()
    assert gc.get_count()[0] < gc_tuning.YOUNG_THRESHOLD
    assert collected
