"""Publish the messages of an EXEC or script after its commit, if they do not fit into its transaction.

This happens only outside database 0. There, programs can rely on messages not counting against the limits of a
transaction.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from itertools import groupby
from typing import Any, Final, TypeVar

from zkv.client.for_gateway import HELD_TIMEOUT_S
from zkv.core.limits import MIB, TRANSACTION_KEYS
from zkv.errors import OutOfMemory, TooLarge, ZkvError
from zkv.gateway import limits
from zkv.gateway.accounts import Account
from zkv.gateway.pubsub.pending_changes import SHARD_CHANNEL, Kind
from zkv.gateway.pubsub.subscriptions import message_stream

T = TypeVar("T")
_LOG: Final = logging.getLogger("zkv.gateway")
_BATCHED_BYTES: Final = MIB // 4
Refusals = dict[tuple[bytes, bytes], ZkvError]
"""(channel, message) -> the error with which a node has refused it."""


class PostponedMessages:
    """The messages that the current run of a session's transaction publishes once it has committed."""

    def __init__(self) -> None:
        self._entries: list[list[bool | bytes]] = []
        self._bytes = 0
        self.is_possible = False
        """Whether the transaction has planned a message outside database 0."""
        self.is_active = False
        """Whether such messages must be added here instead of to the transaction."""

    async def commit(
        self, account: Account, execute: Callable[[], Awaitable[T]], messages: int = 0
    ) -> tuple[T, Refusals]:
        """Call `execute`, and call it again with postponed messages if its transaction is refused for its size.

        `execute` must plan the messages anew, and call `clear` before each run. `messages` is their number, if known.
        """
        self.is_possible = False
        self.is_active = messages > limits.ATOMIC_MESSAGES
        try:
            if not self.is_active:
                try:
                    return await execute(), {}
                except (TooLarge, OutOfMemory) as error:
                    if error.outcome_unknown or not self.is_possible:
                        raise
                self.is_active = True
            return await execute(), await self._publish(account)
        finally:
            self.is_active = False
            self.clear()

    def add(self, kind: Kind, channel: bytes, message: bytes) -> None:
        """Add a message. Raises TooLarge only for a script, because an EXEC has met these limits before it runs."""
        self._bytes += len(channel) + len(message)
        if len(self._entries) >= TRANSACTION_KEYS or self._bytes > limits.QUEUED_BYTES:
            raise TooLarge(
                f"a transaction may publish at most {TRANSACTION_KEYS:,} messages with {limits.QUEUED_BYTES // MIB} MiB"
            )
        self._entries.append([kind == SHARD_CHANNEL, channel, message])

    def clear(self) -> None:
        """Drop the messages."""
        self._entries = []
        self._bytes = 0

    async def _publish(self, account: Account) -> Refusals:
        """Send the messages, and return those that were refused within the time of a command.

        The sending outlasts that time, and also the caller's cancellation. Nobody would repeat a committed transaction,
        and a subscriber may wait for its message without a limit, as Celery does for a result.
        """
        entries = self._entries
        if not entries:
            return {}
        client = account.database().client
        sending = asyncio.create_task(_send(message_stream(client), entries))
        await asyncio.wait([sending], timeout=client.timeout_s)
        return sending.result() if sending.done() else {}


async def _send(stream: Any, entries: list[list[Any]]) -> Refusals:
    """Send messages in order, in few requests, and return those that were refused. Each failure is logged."""
    HELD_TIMEOUT_S.set(limits.HELD_CALL_S)
    refusals: Refusals = {}
    for batch in _batches(entries):
        try:
            await stream.add_many(batch)
        except ZkvError as error:
            _LOG.warning("a transaction was committed, but its messages may not have been published: %s", error)
            if error.outcome_unknown or not isinstance(error, TooLarge | OutOfMemory):
                break
            if len(batch) == 1:
                _, channel, message = batch[0]
                refusals[channel, message] = error
    return refusals


def _batches(entries: list[list[Any]]) -> Iterator[list[list[Any]]]:
    """Group adjacent small messages. A large one is sent alone, so that its refusal concerns no other."""
    for is_large, group in groupby(entries, lambda entry: len(entry[2]) > _BATCHED_BYTES):
        batch = list(group)
        if is_large:
            for entry in batch:
                yield [entry]
        else:
            yield batch
