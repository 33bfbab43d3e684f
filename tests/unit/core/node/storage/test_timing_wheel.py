"""Tests of the timing wheel against a dict (SAFETY 28).

The wheel must find every expired entry and hold exactly the entries that have an expiry.
"""

from __future__ import annotations

import random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from zkv.core.node.storage import timing_wheel
from zkv.core.node.storage.timing_wheel import Key, TimingWheel

NOW_MS = 1_700_000_000_000
NO_LIMIT = 10**9
SLOT_MS = 8


class ModelledWheel:
    """A wheel, and a model of what it should hold."""

    def __init__(self) -> None:
        self.until: dict[tuple[int, Key], int] = {}
        """(shard, key) -> expiry."""
        self.parked: set[tuple[int, Key]] = set()
        self.wheel = TimingWheel(lambda shard, key: self.until.get((shard, key), 0))
        self.now_ms = 0

    def add(self, shard: int, key: Key, expires_ms: int) -> None:
        self.remove(shard, key)
        self.until[shard, key] = expires_ms
        self.wheel.add(shard, key, expires_ms)

    def remove(self, shard: int, key: Key) -> None:
        expires_ms = self.until.pop((shard, key), None)
        self.parked.discard((shard, key))
        if expires_ms is not None:
            self.wheel.remove(shard, key, expires_ms)

    def due(self, now_ms: int) -> set[tuple[int, Key]]:
        return {name for name, until_ms in self.until.items() if until_ms <= now_ms and name not in self.parked}

    def take(self, now_ms: int, limit: int = NO_LIMIT, *, exactly: bool = False) -> list[tuple[int, Key]]:
        """Take expired entries, and assert that all are due and none is returned twice.

        If some remain, the wheel must report that, and either a work limit was reached or they expired less than one
        slot ago.
        """
        self.now_ms = now_ms
        due = self.due(now_ms)
        found = self.wheel.take(now_ms, limit, exactly=exactly)
        assert len(found) == len(set(found)) <= limit
        assert set(found) <= due
        if len(found) < len(due):
            assert self.wheel.is_behind(now_ms), "expired entries remain but are not reported"
            late = max(now_ms - self.until[name] for name in due - set(found))
            assert self.wheel.has_elapsed_slots(now_ms) or len(found) == limit or (not exactly and late < SLOT_MS)
        assert self.wheel.count == len(self.until)
        return found

    def reclaim(self, now_ms: int, limit: int = NO_LIMIT) -> list[tuple[int, Key]]:
        """Take and delete expired entries until none remain, and return them."""
        gone = []
        for _ in range(100_000):
            found = self.take(now_ms, limit, exactly=True)
            for name in found:
                self.remove(*name)
            gone += found
            if not self.wheel.has_elapsed_slots(now_ms) and len(found) < limit:
                return gone
        raise AssertionError("reclaiming does not finish")

    def park_due(self, now_ms: int) -> None:
        while True:
            for shard, key in self.take(now_ms, exactly=True):
                self.wheel.park(shard, key)
                self.parked.add((shard, key))
            if not self.wheel.has_elapsed_slots(now_ms):
                return

    def unpark(self, shard: int) -> None:
        mine = {name for name in self.parked if name[0] == shard}
        self.wheel.unpark(shard)
        self.parked -= mine
        # If the clock was set back, the unparked entries may no longer be due.
        assert not self.due(self.now_ms) or self.wheel.is_behind(self.now_ms)

    def check(self) -> None:
        soonest = list(self.wheel.soonest())
        assert len(soonest) == len(set(soonest))
        assert set(soonest) == set(self.until) - self.parked
        assert self.wheel.count == len(self.until)
        first_ms = min((until for name, until in self.until.items() if name not in self.parked), default=float("inf"))
        assert self.wheel.next_ms() <= first_ms + SLOT_MS - 1, "the next time is too late"


SPANS = st.sampled_from((0, 1, 2, 7, 8, 9, 4095, 262_143, 262_144, 262_145, 2**30, 2**32 - 1, 2**32, 2**40, 2**53))
STEPS = st.one_of(
    st.tuples(st.just("add"), st.integers(0, 1), st.sampled_from("abcdef"), SPANS),
    st.tuples(st.just("remove"), st.integers(0, 1), st.sampled_from("abcdef"), st.just(0)),
    st.tuples(st.sampled_from(("reclaim", "park", "pass", "jump back")), st.just(0), st.just(""), SPANS),
    st.tuples(st.just("unpark"), st.integers(0, 1), st.just(""), st.just(0)),
)


@example([("add", 0, "a", 0), ("park", 0, "", 0), ("jump back", 0, "", 1), ("reclaim", 0, "", 0)], False, 1)
@given(st.lists(STEPS, max_size=40), st.booleans(), st.integers(1, 3))
def test_wheel_matches_model_for_any_sequence_of_operations(
    steps: list[tuple[str, int, str, int]], begun: bool, limit: int
) -> None:
    model = ModelledWheel()
    now_ms = NOW_MS
    if begun:
        model.take(now_ms)
    for verb, shard, key, span in steps:
        # A key belongs to one shard.
        name = f"{shard}{key}"
        if verb == "add":
            model.add(shard, name, now_ms + span)
        elif verb == "remove":
            model.remove(shard, name)
        elif verb == "unpark":
            model.unpark(shard)
        elif verb == "jump back":
            now_ms = max(0, now_ms - span)
        else:
            now_ms += span
            if verb == "reclaim":
                model.reclaim(now_ms, limit)
            elif verb == "park":
                model.park_due(now_ms)
        model.check()
    now_ms += 2**54
    for shard in (0, 1):
        model.unpark(shard)
    model.reclaim(now_ms, limit)
    assert model.until == {}
    model.check()


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(8))
def test_entries_on_all_levels_are_taken_when_due(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timing_wheel, "MOVED_AT_ONCE", 16)
    rng = random.Random(seed)
    model = ModelledWheel()
    now_ms = NOW_MS
    model.take(now_ms)
    for _ in range(600):
        for number in range(rng.randrange(20)):
            span = int(2 ** rng.uniform(0, rng.choice((4, 10, 16, 26))))
            model.add(number % 3, f"k{number % 3} {rng.randrange(400)}", now_ms + span)
        now_ms += int(2 ** rng.uniform(0, rng.choice((3, 3, 3, 9, 18))))
        model.reclaim(now_ms, 50)
        assert not model.due(now_ms)
    model.check()


def test_take_returns_oldest_first() -> None:
    model = ModelledWheel()
    model.take(NOW_MS)
    order = list(range(200))
    random.Random(1).shuffle(order)
    for number in order:
        model.add(0, f"k{number}", NOW_MS + 1 + number * (SLOT_MS + 1))
    now_ms, gone = NOW_MS, []
    while model.until:
        now_ms += 50
        gone += model.reclaim(now_ms, 3)
    assert gone == [(0, f"k{number}") for number in range(200)]


def test_take_does_bounded_work_after_long_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a pause, everything that expired during it is due at once."""
    examined: list[Key] = []
    monkeypatch.setattr(timing_wheel, "MOVED_AT_ONCE", 100)
    until = {f"k{number}": NOW_MS + 300_000 + number for number in range(20_000)}

    def expiry_of(_: int, key: Key) -> int:
        examined.append(key)
        return until[str(key)]

    wheel = TimingWheel(expiry_of)
    wheel.take(NOW_MS, 10)
    for key, expires_ms in until.items():
        wheel.add(0, key, expires_ms)
    taken = 0
    for _ in range(20_000):
        examined.clear()
        taken += len(wheel.take(NOW_MS + 10**6, 50))
        assert len(examined) <= 100 * timing_wheel.LEVELS
        if not wheel.has_elapsed_slots(NOW_MS + 10**6):
            break
    assert taken == 20_000


def test_key_in_two_shards_is_not_returned_after_removal() -> None:
    """If a client names the wrong shard, a key is in two shards, which the wheel does not distinguish."""
    until: dict[tuple[int, Key], int] = {}
    wheel = TimingWheel(lambda shard, key: until.get((shard, key), 0))
    wheel.take(NOW_MS, NO_LIMIT)
    for shard, span in ((0, 5000), (1, 5001)):
        until[shard, "k"] = NOW_MS + span
        wheel.add(shard, "k", NOW_MS + span)
    for shard in (0, 1):
        wheel.remove(shard, "k", until.pop((shard, "k")))
    wheel.add(0, "j", NOW_MS + 5000)  # never in the table
    found = []
    for span in (1000, 4000, 5000, 10**6):
        found += wheel.take(NOW_MS + span, NO_LIMIT)
    assert ("k") not in [key for _, key in found]
    assert wheel.count == 1


def test_empty_wheel_has_no_next_time() -> None:
    wheel = TimingWheel(lambda shard, key: 0)
    assert wheel.next_ms() == float("inf")
    wheel.add(0, "k", NOW_MS + 100)
    assert wheel.next_ms() <= NOW_MS + 100
    wheel.remove(0, "k", NOW_MS + 100)
    wheel.take(NOW_MS + 2**25, NO_LIMIT)
    assert wheel.next_ms() == float("inf")
    assert wheel.count == 0


def test_unparked_entries_return_in_portions_and_may_be_removed_or_parked_meanwhile(monkeypatch) -> None:
    monkeypatch.setattr(timing_wheel, "MOVED_AT_ONCE", 10)
    model = ModelledWheel()
    model.take(NOW_MS)
    for number in range(100):
        model.add(0, f"k{number}", NOW_MS + 1)
    model.park_due(NOW_MS + 100)
    model.unpark(0)
    first = model.take(NOW_MS + 100)
    assert 0 < len(first) <= 10
    for name in first:
        model.wheel.park(*name)
    model.remove(0, "k0")
    model.wheel.unpark(0)
    model.check()
    assert len(model.reclaim(NOW_MS + 100)) == 99
    model.check()


def test_crowded_slot_is_not_searched_before_it_ends(monkeypatch) -> None:
    monkeypatch.setattr(timing_wheel, "SEARCHED_AT_ONCE", 10)
    wheel = TimingWheel(lambda shard, key: pytest.fail("the slot was searched"))
    wheel.take(NOW_MS - 1, NO_LIMIT)
    for number in range(11):
        wheel.add(0, f"k{number}", NOW_MS + 1)
    assert not wheel.is_crowded(NOW_MS - 1)
    assert wheel.take(NOW_MS + 1, NO_LIMIT, exactly=True) == []
    assert wheel.is_crowded(NOW_MS + 1)
    assert len(wheel.take(NOW_MS + SLOT_MS, NO_LIMIT, exactly=True)) == 11


def test_empty_slots_are_discarded_in_portions(monkeypatch) -> None:
    monkeypatch.setattr(timing_wheel, "MOVED_AT_ONCE", 10)
    model = ModelledWheel()
    model.take(NOW_MS)
    for number in range(1, 100):
        model.add(0, "k", NOW_MS + number * SLOT_MS)
    assert model.take(NOW_MS + 1000) == []
    assert model.reclaim(NOW_MS + 1000) == [(0, "k")]
