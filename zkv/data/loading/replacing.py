"""Replaces keys by copies of collections, for loads and imports (SAFETY 51).

A key keeps its value until its whole copy is at the primary (`zkv.core.protocol.replacements`), so a failure needs no
cleanup. Small collections share their requests. This module does no I/O: it defines procedures (`zkv.client.plans`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Final

from zkv.client.internal.plans import Many, Pause, Procedure, call_failure, replies_of, result_of
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.client.results import OpResult
from zkv.core.durations import Duration
from zkv.core.key_names import name_of
from zkv.core.protocol.collections import PAGE_BYTES
from zkv.core.protocol.replacements import INSTALMENT_CALLS, INVALID, KEPT, LOST, Instalment
from zkv.core.shardmap import ShardMap
from zkv.data.loading import rebuilding
from zkv.data.loading.rebuilding import Copy, calls_of
from zkv.data.tally import Loaded, LoadTally, main_error
from zkv.errors import Unavailable, ZkvError

ATTEMPTS: Final = 10
"""How often a large collection is begun. A change of its shard's replicas ends an attempt, and so does another load."""
RETRY_S: Final = 0.05
"""The pause after the first attempt. It doubles, so that one of two loads of the same key can finish."""


def instalments_of(copy: Copy, *, if_absent: bool = False) -> Iterator[tuple[Instalment, int]]:
    """Yield the instalments of a copy, without their generation, each with its number of items."""
    calls: list[bytes] = []
    number = items = size = 0
    for call, count in chain(calls_of(copy), copy.claims()):
        is_full = len(calls) == INSTALMENT_CALLS or items + count > rebuilding.CALL_ITEMS
        if calls and (is_full or size + len(call) > PAGE_BYTES):
            yield Instalment(generation=0, number=number, calls=calls, is_last=False, if_absent=if_absent), items
            calls = []
            number = number + 1
            items = 0
            size = 0
        calls.append(call)
        items = items + count
        size = size + len(call)
    yield Instalment(generation=0, number=number, calls=calls, is_last=True, if_absent=if_absent), items


class Replacer:
    """Writes collections, and counts their outcomes. The arguments are those of `writing.Writer`."""

    def __init__(
        self, manager: str, now_ms: Callable[[], int], tally: LoadTally, *, if_absent: bool, timeout_s: Duration | None
    ) -> None:
        self._manager = manager
        self._now_ms = now_ms
        self._tally = tally
        self._if_absent = if_absent
        self._timeout_s = timeout_s
        self.on_replaced: Callable[[str | bytes, int], object] = lambda key, version: None
        """Is called with each key that has been replaced, and its new version."""

    def write(self, copies: Iterable[Copy]) -> Procedure[None]:
        """Write the collections. Raises ZkvError."""
        small: list[tuple[Copy, Instalment]] = []
        items = size = 0
        for copy in copies:
            instalments = instalments_of(copy, if_absent=self._if_absent)
            first, count = next(instalments)
            if first.is_last:
                small.append((copy, first))
                items = items + count
                size = size + sum(map(len, first.calls))
            if not first.is_last or items >= rebuilding.CALL_ITEMS or size >= PAGE_BYTES:
                yield from self._send(small)
                small = []
                items = 0
                size = 0
            if not first.is_last:
                yield from self._write_large(copy, chain([(first, count)], instalments))
        yield from self._send(small)

    def _write_large(self, copy: Copy, instalments: Iterable[tuple[Instalment, int]]) -> Procedure[None]:
        for attempt in range(ATTEMPTS):
            if attempt:
                yield Pause(RETRY_S * 2 ** (attempt - 1))
                instalments = instalments_of(copy, if_absent=self._if_absent)
            result: Any = 0
            for instalment, _ in instalments:
                (result,) = yield from self._send([(copy, instalment._replace(generation=result))])
                if result in (KEPT, LOST):
                    break
            if result != LOST:
                return
        raise Unavailable(
            f"{name_of(copy.key).describe()} was not replaced, because its shard has moved or another load has written "
            f"it in each of {ATTEMPTS} attempts: check `zkv status`"
        )

    def _send(self, batch: Sequence[tuple[Copy, Instalment]]) -> Procedure[list[Any]]:
        """Send one instalment of each of some copies, count the outcomes, and return the results."""
        if not batch:
            return []
        keys = [copy.key for copy, _ in batch]

        def finish(call: Call, shard_map: ShardMap) -> list[Any]:
            replies = replies_of(call, self._manager)
            results = [_result(*row, shard_map) for row in zip(replies, keys, strict=True)]
            for (copy, instalment), reply, result in zip(batch, replies, results, strict=True):
                if instalment.is_last and type(result) is int:
                    assert not isinstance(reply, ZkvError)
                    self.on_replaced(copy.key, reply.version)
            return results

        values = [instalment._replace(replaces=copy.replaces).packed() for copy, instalment in batch]
        ttls = [max(1, copy.expires_ms - self._now_ms()) if copy.expires_ms else 0 for copy, _ in batch]
        plan = Many(operations.REPLACE, keys, finish, values=values, timeout_s=self._timeout_s, stored=True)
        plan.ttls = ttls if any(ttls) else None
        swaps = sum(instalment.is_last for _, instalment in batch)
        with self._tally.sending(swaps):
            results: list[Any] = yield plan
        done = sum(type(result) is int for result in results[:swaps])
        kept = results.count(KEPT)
        unknown = sum(isinstance(result, ZkvError) and result.outcome_unknown for result in results[:swaps])
        self._tally.settle(swaps, Loaded(keys=done, kept=kept), unknown)
        error = main_error(results)
        if error:
            raise error
        return results


def _result(reply: OpResult | ZkvError, key: str | bytes, shard_map: ShardMap) -> Any:
    """Return the result of an instalment, or its error."""
    if isinstance(reply, ZkvError):
        return reply
    is_refused = type(reply.value) is list
    result = call_failure(reply, key, shard_map) if is_refused else result_of(reply, key, shard_map)
    if result in (None, INVALID):
        return ZkvError(f"the items of {name_of(key).describe()} contradict each other: correct or omit this key")
    return result
