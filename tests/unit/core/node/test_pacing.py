"""The size of slices, and the time between them, follow the load."""

from itertools import pairwise
from types import SimpleNamespace

from zkv.core.node.pacing import WINDOW_MS, ClientLoad


def load_of(requests_per_s, operations_per_s=0):
    context = SimpleNamespace(now_ms=0.0)
    (load := ClientLoad(context)).tick()
    load.requests, load.operations, context.now_ms = requests_per_s, operations_per_s, 1000.0
    load.tick()
    return load, context


def test_rare_requests_cost_background_work_nothing():
    load, _ = load_of(8, 200)
    assert (load.slice_of(2048), load.interval_ms()) == (2048, 0)


def test_background_work_slows_as_the_load_grows_but_never_stops():
    loads = [load_of(*rates)[0] for rates in [(10,), (20,), (100,), (3000,), (3000, 30_000), (10**6, 10**9)]]
    keys_per_ms = [load.slice_of(2048) / load.interval_ms() for load in loads]
    assert all(lighter > heavier for lighter, heavier in pairwise(keys_per_ms))
    assert (keys_per_ms[-1], loads[-1].slice_of(1)) == (16, 1)


def test_a_burst_is_forgotten_after_one_quiet_window():
    load, context = load_of(10**6)
    assert load.is_busy
    context.now_ms += WINDOW_MS
    load.tick()
    assert not load.is_busy
