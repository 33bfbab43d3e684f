"""Delete the keys with a prefix.

A flush is a scan that deletes every key that it lists, without a condition.

Invariant: if a flush returns, each key with its prefix was missing at some moment during the call. A scan lists every
key that exists throughout it, also if nodes fail or shards move. The nodes keep no other state for a flush.

Every flush announces itself to the manager's event log before its first delete, so that an operator can restore the
moment before it. A flush that finds no key leaves no event.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from itertools import chain
from typing import Any, Final, TypeVar

from zkv.client.arguments import checked_prefix
from zkv.client.current_map import only_in
from zkv.client.namespaces import stored_key
from zkv.client.plans import AnnounceFlush, ClientIdentity, Many, Procedure, Step, operation
from zkv.client.results import Key, StoredKey
from zkv.client.scans.scan import ALL_PREFIXES, Scan
from zkv.client.scans.scan_pages import ShardPage
from zkv.client.translate import call_error
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.durations import Duration
from zkv.core.key_names import name_of, shortened
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.errors import UsageError

BUSY_NODE_KEYS: Final = 1024
"""A node that has more keys to list, but lists no more than this at a time, is probably yielding to other requests."""
PREFIX_CHARS: Final = 200
"""A longer prefix is abbreviated in the event log."""

T = TypeVar("T")


class FlushOperations:
    """The client operations that delete the keys with a prefix."""

    manager: str
    namespace: str | None
    timeout_s: float

    @operation
    def flush(
        self,
        prefix: Key | None = None,
        *,
        progress: Callable[[int], Any] | None = None,
        timeout_s: Duration | None = None,
    ) -> Generator[Step, Any, int]:
        """Delete the keys that begin with `prefix`, and return how many were deleted.

        The prefix is required, and selects keys of its own type: str, bytes or tuple. `flush("")`, `flush(b"")` and
        `flush(())` together delete all keys in the client's namespace, or all keys without a namespace if the client
        has none.

        Keys are deleted in batches of up to a few thousand, and `timeout_s` applies to each request. After each
        batch, `progress` is called with the number of keys deleted so far. After an error, only some keys may have
        been deleted; call `flush` again to continue.

        When the call returns, every key that existed when it began has been deleted, even if a node has failed
        meanwhile. A write during the flush may be deleted or kept.

        Locks, queues and cached results are stored in keys that begin with `zkv:`. An empty prefix deletes these too,
        which frees any lock that is held. The cluster's event log shows when a flush has begun.

        >>> puts = kv.mput({"fruit:apple": 1, "fruit:pear": 2, "tool:saw": 3})
        >>> kv.flush("fruit:", progress=print), kv.keys()
        2
        (2, ['tool:saw'])
        """
        if prefix is None:
            raise UsageError(
                'flush deletes keys, and needs their prefix: write flush("session:"), or flush("") to delete all str '
                "keys, including queues and locks. Writes are not buffered, so they need no flush"
            )
        return Flush(checked_prefix(prefix), timeout_s).run(self, progress)

    @operation
    def _flush_all(self) -> Generator[Step, Any, int]:
        """Delete the keys of all types in all namespaces of the cluster. For administrative tools."""
        announcement = Announcement("all keys of all namespaces")
        deleted = 0
        for prefix in ALL_PREFIXES:
            deleted += yield from Flush(prefix, stored=True, announcement=announcement).run(self)
        return deleted


class Announcement:
    """The event of a flush. The flushes of several prefixes can share one."""

    def __init__(self, detail: str) -> None:
        self._detail = detail
        self._is_sent = False

    def send_once(self, namespace: str | None) -> Procedure[None]:
        """Announce the flush, unless that has been done. `namespace` is as in `AnnounceFlush`."""
        if not self._is_sent:
            self._is_sent = True
            yield AnnounceFlush(namespace, self._detail)


class Flush(Scan):
    """The progress of deleting the keys with a prefix, or only those of them that `selects` accepts."""

    def __init__(
        self,
        prefix: StoredKey,
        timeout_s: Duration | None = None,
        *,
        stored: bool = False,
        selects: Callable[[StoredKey], bool] | None = None,
        announcement: Announcement | None = None,
    ) -> None:
        super().__init__(wire.SCAN_KEYS, prefix, timeout_s, stored=stored)
        self._is_in_any_order = True
        self._selects = selects
        self._announcement = announcement or Announcement(_describe(prefix))
        self.has_sent_deletes = False
        """False as long as the flush has only listed keys, so that a failure has certainly changed nothing."""

    def run(self, client: ClientIdentity, progress: Callable[[int], Any] | None = None) -> Procedure[int]:
        """Delete the keys, and return their number."""

        def count(call: Call, _: ShardMap) -> int:
            if call.failures:
                raise call_error(call, client.manager)
            _versions, _values, statuses, _sources = call.columns()
            return statuses.count(wire.OK)

        deleted = 0
        while not self.done:
            for batch in (yield from self.next_batches(client)):
                deleted += yield self.delete_plan(batch, count)
                if progress is not None:
                    progress(deleted)
        return deleted

    def next_batches(self, client: ClientIdentity) -> Procedure[list[list[StoredKey]]]:
        """Return the next keys for `delete_plan` as one batch, or as one batch for each node if the nodes are busy.

        If all busy nodes deleted at once, a write of another client could wait for a batch of each at its backups.
        """
        by_node: dict[str, list[StoredKey]] = {}
        for page in (yield from self.steps(client)):
            found = self._to_delete(page, self._namespace_of(client))
            if found:
                by_node.setdefault(page.server, []).extend(found)
        batches = list(by_node.values())
        if batches:
            yield from self._announcement.send_once(None if self.stored else client.namespace or "")
        are_busy = not self.done and all(len(batch) <= BUSY_NODE_KEYS for batch in batches)
        if are_busy or not batches:
            return batches
        return [list(chain.from_iterable(batches))]

    def _to_delete(self, page: ShardPage, namespace: str | None) -> list[StoredKey]:
        """Return the selected keys of a page in their stored form."""
        keys = page.keys if self._selects is None else filter(self._selects, page.keys)
        return [stored_key(namespace, key) for key in keys] if namespace else list(keys)

    def delete_plan(self, batch: list[StoredKey], finish: Callable[[Call, ShardMap], T]) -> Many[T]:
        """Return the plan that deletes a batch. A key that is already missing gets the status UNMET."""
        self.has_sent_deletes = True
        return only_in(self._cluster, Many(operations.DELETE, batch, finish, timeout_s=self.timeout_s, stored=True))


def _describe(prefix: StoredKey) -> str:
    """Return the words for a prefix in the event log."""
    return f"prefix {shortened(repr(name_of(prefix).key), PREFIX_CHARS)}"
