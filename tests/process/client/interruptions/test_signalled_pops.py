"""A blocking pop loses no item if a real signal arrives at any of its points, and its handler raises an exception."""

import itertools
import signal
import sys
from functools import partial

import pytest

from tests.process.client.interruptions.points import Points, is_signal_point, is_signal_point_in_any_layer
from tests.process.client.interruptions.procedures import fresh_key
from tests.process.client.interruptions.test_interruptions import SoftTimeLimit
from tests.process.support import WAIT_S
from zkv.runtime.client import deferred_stops

pytestmark = pytest.mark.process
ITEMS = {"a": 1, "b": 2, "c": 3}


def raise_limit(number, frame):
    del number, frame
    raise SoftTimeLimit


HANDLERS = {
    signal.SIGINT: signal.default_int_handler,
    signal.SIGTERM: lambda *_: sys.exit(0),
    signal.SIGUSR1: raise_limit,
}


def pop_in_pipeline(kv, key):
    pipeline = kv.pipeline()
    pipeline.deque(key).popleft()
    pipeline.deque(key).popleft()
    return pipeline.execute()


POPS = {
    "deque pop": lambda kv, key: kv.deque(key).pop(),
    "deque popleft": lambda kv, key: kv.deque(key).popleft(timeout_s=None),
    "deque pop_many": lambda kv, key: kv.deque(key).pop_many(2, timeout_s=WAIT_S),
    "deque popleft_many": lambda kv, key: kv.deque(key).popleft_many(2),
    "deque pipeline": pop_in_pipeline,
    "hash pop": lambda kv, key: kv.hash(key).pop("c"),
    "hash popitem": lambda kv, key: kv.hash(key).popitem(),
    "set pop": lambda kv, key: kv.set(key).pop(),
    "set pop_many": lambda kv, key: kv.set(key).pop_many(2),
    "sorted_set pop_min": lambda kv, key: kv.sorted_set(key).pop_min(2, timeout_s=WAIT_S),
    "sorted_set pop_max": lambda kv, key: kv.sorted_set(key).pop_max(),
}


@pytest.fixture(autouse=True)
def handlers(monkeypatch):
    monkeypatch.setattr(deferred_stops, "GRACE_S", WAIT_S)
    previous = {number: signal.signal(number, handler) for number, handler in HANDLERS.items()}
    yield
    assert {number: signal.signal(number, handler) for number, handler in previous.items()} == HANDLERS


def filled(client, name):
    collection = getattr(client, name.split()[0])(fresh_key())
    (collection.extend if name.startswith("deque") else collection.update)(ITEMS)
    return collection


@pytest.mark.parametrize("name", POPS)
@pytest.mark.parametrize(
    "is_point", [is_signal_point, pytest.param(is_signal_point_in_any_layer, marks=pytest.mark.slow)]
)
def test_pop_puts_its_items_back_after_a_signal_at_any_point(cluster, other, name, is_point):
    points, pop = Points(is_point), POPS[name]
    with cluster.client(timeout_s=WAIT_S) as kv:
        pop(kv, filled(other, name).name)  # imports what it needs
        for run, number in enumerate(itertools.cycle(HANDLERS)):
            collection, is_interrupted = filled(other, name), False
            try:
                points.start(partial(signal.raise_signal, number))
                pop(kv, collection.name)
            except (KeyboardInterrupt, SystemExit, SoftTimeLimit):
                is_interrupted = True
            finally:
                points.stop()
            assert is_interrupted == bool(points.where), points.where
            if not is_interrupted:
                assert run > len(HANDLERS)
                assert len(collection) < len(ITEMS)
                break
            assert list(collection) == list(ITEMS), points.where


def test_error_of_one_pop_in_a_pipeline_puts_back_no_other(other):
    collection, pipeline = filled(other, "deque"), other.pipeline()
    pipeline.deque(collection.name).popleft()
    pipeline.deque("empty").popleft()
    with pytest.raises(IndexError):
        pipeline.execute()
    assert list(collection) == ["b", "c"]


def test_handlers_of_different_signals_all_run_after_the_call():
    events = []

    def work():
        for number in (signal.SIGUSR1, signal.SIGTERM):
            signal.raise_signal(number)
        events.append("done")
        return "item"

    with pytest.raises(SystemExit) as raised:
        deferred_stops.run_deferring_stops(work, events.append)
    assert events == ["done", "item"]
    assert isinstance(raised.value.__context__, SoftTimeLimit)
