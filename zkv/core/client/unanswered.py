"""Ends operations that have no answer. `verdicts` says what their callers are told.

An operation that was reported as certainly not done must not be done afterwards. So operations that end here leave all
queues (SAFETY 25).
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence

from zkv.core.client import failure_outcome
from zkv.core.client.batches import Batch, Loose
from zkv.core.client.calls import REFUSED, UNAVAILABLE, Call, Failure
from zkv.core.client.routing import Routing
from zkv.core.client.state import Common
from zkv.core.shardmap import shard_of

Why = Callable[[int, Batch | None, bool], Failure]
"""Makes a failure of (shard, batch, whether the operation is in doubt)."""


class Ending:
    """Ends the operations of one client."""

    def __init__(self, common: Common, routing: Routing) -> None:
        self.common = common
        self.routing = routing
        self.hopeless: dict[int, str] = {}
        """Shards that no node will serve under this map, and why."""

    def _under_way(self, batches: Container[Batch]) -> dict[Batch, set[int]]:
        """Return batch -> indices in its unanswered tries, for batches of writes."""
        found: dict[Batch, set[int]] = {}
        for link in self.common.links.values():
            for one in link.tries.values():
                if one.batch.number and one.batch in batches:
                    found.setdefault(one.batch, set()).update(one.indices)
        return found

    def _end(self, batch: Batch, indices: Sequence[int], failures: Sequence[Failure]) -> None:
        batch.fail(indices, failures, self.common.finished)
        if batch.over:
            self.routing.close(batch)

    def fail(self, call: Call, why: Why) -> None:
        """End the open operations of a call."""
        under_way = self._under_way(call.batches if len(call.batches) < 8 else set(call.batches))
        known: dict[tuple[int, bool, int, bool], Failure] = {}

        def failure(shard: int, batch: Batch | None, unknown: bool) -> Failure:
            # A failure shows only these two properties of its batch.
            name = shard, unknown, 0 if batch is None else batch.attempt, batch is not None and batch.thin
            found = known.get(name)
            if found is None:
                found = known[name] = why(shard, batch, unknown)
            return found

        for batch in list(call.batches):
            indices = batch.open_of(call)
            doubt, of = failure_outcome.in_doubt(batch, under_way), batch.shards
            self._end(batch, indices, [failure(of[index], batch, index in doubt) for index in indices])
        if call.open:  # the rest is queued for the next request, which leaves out ended calls
            shards = len(self.common.map.shards)
            for place, key in enumerate(call.keys):
                if place not in call.answers and place not in call.failures:
                    shard = shard_of(key, shards) if call.shards is None else call.shards[place]
                    call.failures[place] = failure(shard, None, False)
            call.open = 0
            self.common.finished.append(call)

    def refuse(self, batch: Batch, indices: Sequence[int], text: str, kind: str = REFUSED) -> None:
        """End operations that a node has refused for ever. (Another try of them may have been done all the same.)"""
        doubt = failure_outcome.in_doubt(batch, self._under_way((batch,)))
        self._end(batch, indices, [self._failure(kind, text, batch, index, index in doubt) for index in indices])

    def forget(self, kind: str, text: str, batch: Batch, index: int, *, unknown: bool) -> None:
        """End an operation whose result cannot be found out any more."""
        batch.fail((index,), (self._failure(kind, text, batch, index, unknown),), self.common.finished)

    def _failure(self, kind: str, text: str, batch: Batch, index: int, unknown: bool) -> Failure:
        return failure_outcome.located(kind, text, batch.shards[index], batch, self.common.map, unknown=unknown)

    # --- shards that waiting will not bring back -------------------------------------------------------------------

    def is_hopeless(self, calls: Iterable[Call]) -> bool:
        """Whether an open operation needs a hopeless shard."""
        hopeless = self.hopeless
        return any(batch.shards[index] in hopeless for batch in _open(calls) for index in batch.open()) or any(
            not hopeless.keys().isdisjoint(loose.shards)
            for link in self.common.links.values()
            for loose in link.loose.values()
        )

    def fail_hopeless(self, calls: Iterable[Call]) -> None:
        """End the operations on hopeless shards."""
        hopeless = self.hopeless
        if not hopeless:
            return
        batches = _open(calls)
        under_way = self._under_way(batches)
        for batch in batches:
            lost = [index for index in batch.open() if batch.shards[index] in hopeless]
            doubt, of = failure_outcome.in_doubt(batch, under_way), batch.shards
            self._end(
                batch, lost, [self._failure(UNAVAILABLE, hopeless[of[at]], batch, at, at in doubt) for at in lost]
            )
        for link in self.common.links.values():
            for kind, loose in list(link.loose.items()):
                kept = self._without_hopeless(loose)
                if kept:
                    link.loose[kind] = kept
                else:
                    del link.loose[kind]

    def _without_hopeless(self, loose: Loose) -> Loose:
        """End queued operations on hopeless shards; return the others."""
        kept = Loose()
        for call, place, shard in zip(loose.calls, loose.places, loose.shards, strict=True):
            why = self.hopeless.get(shard)
            if not call.open:
                continue
            if why is None:
                kept.add(call, place, shard)
                continue
            call.failures[place] = failure_outcome.located(
                UNAVAILABLE, why, shard, None, self.common.map, unknown=False
            )
            call.open -= 1
            if not call.open:
                self.common.finished.append(call)
        return kept


def _open(calls: Iterable[Call]) -> dict[Batch, None]:
    """The batches of these calls that are not over."""
    return {batch: None for call in calls for batch in call.batches if not batch.over}
