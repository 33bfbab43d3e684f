"""Writes copies of collections to a cluster before zkv 0.5, which lacks the operation REPLACE.

One transaction replaces each key. Such a cluster cannot swap in a collection that exceeds the limits of a transaction,
so that is written in place, and is removed again if that fails.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from zkv.client.collections.calls import call_plan, result_of
from zkv.client.collections.stored_items import replies_of
from zkv.client.plans import Many, One
from zkv.core import operations
from zkv.core.durations import Duration
from zkv.core.key_names import name_of
from zkv.core.namespaces import split
from zkv.core.protocol import wire
from zkv.core.protocol.collections import REQUIRED, STREAM, verb_of
from zkv.core.protocol.replacements import has_failed
from zkv.core.protocol.steps import Op
from zkv.dump.rebuilding import Copy, supported_calls, unused_streams
from zkv.errors import TooLarge, Unsupported, ZkvError

if TYPE_CHECKING:
    from zkv.client import Client
    from zkv.client.transactions.interface import Transaction

CLEANUP_TIMEOUT_S: Final = 1.0


def can_replace(kv: Client, key: str | bytes) -> bool:
    """Return whether the cluster executes REPLACE. It is asked about the namespace of a stored key."""
    try:
        kv._run(Many(operations.ROOM, [key], lambda call, _: replies_of(call, kv.manager), operands=[0], stored=True))
    except Unsupported:
        return False
    return True


class OldClusterWriter:
    """Writes collections one at a time. The arguments are those of `loading.load`."""

    def __init__(self, kv: Client, now_ms: Callable[[], int], *, if_absent: bool, timeout_s: Duration | None) -> None:
        self._kv = kv
        self._now_ms = now_ms
        self._if_absent = if_absent
        self._timeout_s = timeout_s

    def write(self, copy: Copy) -> bool:
        """Write a copy. Return False if its key is kept. Raises ZkvError."""
        key = split(copy.key)[1] if self._kv.namespace else copy.key
        calls = supported_calls(self._kv, copy)
        try:
            return self._kv.transact(lambda tx: self._replace(tx, key, copy, calls()), timeout_s=self._timeout_s)
        except TooLarge:
            pass  # a key that is to be kept has ended the transaction before its first write
        try:
            self._write_in_place(key, copy, calls())
        except BaseException as error:
            with suppress(ZkvError):  # programs, and a load with `if_absent`, would take the part for the whole
                self._kv._run(One(operations.DELETE, key, lambda *_: None, timeout_s=CLEANUP_TIMEOUT_S))
            if isinstance(error, ZkvError):
                error.args = (f"{name_of(copy.key).describe()} is now missing or incomplete: {error.args[0]}",)
                error.outcome_unknown = True
            raise
        return True

    def _replace(self, tx: Transaction, key: str | bytes, copy: Copy, calls: Iterable[bytes]) -> bool:
        is_present = False
        if self._if_absent:
            is_present = tx._run(tx._steps(One(operations.EXISTS, key, lambda reply, _: reply.value)))
        if is_present and not (copy.kind == STREAM and unused_streams(self._kv, [copy.key], self._timeout_s)):
            return False
        if not is_present:
            tx._buffer(One(operations.DELETE, key, lambda *_: None))
        for packed in calls:
            operand = REQUIRED if verb_of(packed) in ("stream.add", "stream.restore") else 0
            tx._write(Op(operations.COLLECTION, copy.key, packed, operand), tx._writes_to(key))
            if is_present and verb_of(packed) == "group.create":  # a worker may have created it first
                tx._run(tx._call_collection(key, ("group.seek", *wire.unpack(packed)[1:-1]), is_blind=True))
        if copy.expires_ms:
            tx._run(tx._steps(self._touch(key, copy)))
        return True

    def _write_in_place(self, key: str | bytes, copy: Copy, calls: Iterable[bytes]) -> None:
        if not self._if_absent:
            self._run(One(operations.DELETE, key, lambda *_: None))
        for packed in calls:
            result = self._run(
                One(operations.COLLECTION, key, lambda reply, map: result_of(reply, key, map), value=packed)
            )
            if verb_of(packed) == "group.create":
                self._run(call_plan(key, ("group.seek", *wire.unpack(packed)[1:-1])))
            elif copy.kind == STREAM and has_failed(verb_of(packed), result):
                raise ZkvError("another client has changed the stream, and must be stopped first")
            if copy.expires_ms:
                self._run(self._touch(key, copy))

    def _touch(self, key: str | bytes, copy: Copy) -> One[None]:
        return One(operations.TOUCH, key, lambda *_: None, ttl_ms=max(1, copy.expires_ms - self._now_ms()))

    def _run(self, plan: One[Any]) -> Any:
        plan.timeout_s = self._timeout_s
        return self._kv._run(plan)
