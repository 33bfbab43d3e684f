"""Serve WATCH, a long poll for the changes in some shards. `waits.watch` holds the polls."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import lru_cache
from itertools import chain
from typing import Any

from msgpack import ExtType

from zkv.core.node.execution import validation
from zkv.core.node.locks.blockers import Blocker, blocker_of_prefixes
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving.admission import Admission
from zkv.core.node.serving.handlers.base import PrimaryHandler
from zkv.core.node.serving.handlers.scans import MultiScanReply
from zkv.core.node.serving.reasons import Reason
from zkv.core.node.serving.refusing import Refuser
from zkv.core.node.transactions.decisions import Decisions
from zkv.core.node.waits.watch import WAIT_MS, Watches
from zkv.core.protocol import fields, wire
from zkv.core.protocol.messages import CODECS, WatchesPart
from zkv.core.protocol.waits import WATCH_LIST, WATCHES_AT_ONCE
from zkv.core.protocol.wire import Malformed
from zkv.core.settings import MAX_KEY_BYTES

_unpack_shards = lru_cache(4)(wire.unpack_u16)
"""All clients send the same lists until the map changes."""


def _read_list(start: Any, value: bytes | ExtType) -> WatchesPart:
    """Return the shards and the watches that an operation lists, whose prefixes begin with its key `start`."""
    if isinstance(value, bytes):
        if len(value) > wire.ONE_U16.size << 16:
            raise Malformed("invalid watch: it lists more shards than any cluster has")
        return WatchesPart(_unpack_shards(value), are_open=True, watches=(), prefixes=())
    try:
        part: WatchesPart = CODECS[WatchesPart].decode(wire.unpack(value.data))
        prefixes = [start + rest for rest in part.prefixes[:WATCHES_AT_ONCE]]
    except wire.UNPARSABLE as error:
        raise Malformed(f"invalid list of watches: {error}") from error
    longest = max(map(len, prefixes), default=0)
    if value.code != WATCH_LIST or len(part.watches) > len(prefixes) or longest > MAX_KEY_BYTES:
        raise Malformed(f"invalid list of watches: expected at most {WATCHES_AT_ONCE} prefixes of keys")
    return part._replace(prefixes=prefixes)


def _ids_of(request: ClientRequest) -> Sequence[int] | None:
    """Return the ids of the watches, or None if the request has lists of shards or no values."""
    return request.values if request.values and type(request.values[0]) is int else None


def _lists_of(request: ClientRequest) -> Sequence[WatchesPart]:
    """Return the lists of shards, which only a request that starts a watch may have."""
    return request.values if request.values and type(request.values[0]) is not int else ()


class WatchHandler(PrimaryHandler):
    """Serves watches. The keys of a request are prefixes, its operands are tokens, and `ack` selects how it waits.

    The values of a request that starts a watch may list shards. It gets their tokens if all of them are served here.
    Such a list may also open or close watches. Otherwise the values may be the ids of the watches.
    """

    def __init__(self, admission: Admission, refuser: Refuser, watches: Watches, decisions: Decisions) -> None:
        super().__init__(admission)
        self._refuser = refuser
        self._watches = watches
        self._decisions = decisions

    def validate(self, request: ClientRequest) -> ClientRequest:
        """Check the prefixes and the tokens, and unpack the lists of shards."""
        if len(set(request.shards)) != len(request.shards):
            raise Malformed("invalid watch: a shard is listed more than once")
        validation.check_shard_read(self.state.settings, request, "a watch needs tokens")
        if request.values is None:
            return request
        types = set(map(type, request.values))
        shards = self.state.settings.shards
        if types == {int} and min(request.values) > 0:
            return request
        if set(request.operands or ()) != {wire.NOW} or not types <= {bytes, ExtType}:
            raise Malformed("invalid watch: its values must be ids, or at its start lists of shards")
        lists = list(map(_read_list, request.keys, request.values))
        if sum(len(part.shards) for part in lists) > shards:
            raise Malformed("invalid watch: it may list at most the shards of the cluster")
        return request._replace(values=lists)

    def reasons_for(self, request: ClientRequest) -> Collection[Reason]:
        """Return the reasons. A request that does not wait for events must show all writes that may have returned."""
        if fields.is_immediate_watch(request.ack):
            return Reason.TAKEOVER, Reason.UNREPORTED_WRITES
        return self.reasons

    def find_blocker(self, request: ClientRequest) -> Blocker | None:
        """Return the writes that may have returned, and that the request must therefore take into account."""
        if fields.is_immediate_watch(request.ack):
            return self._find_acknowledged_writes(request)
        return self._find_prepared_writes(request)

    def _find_acknowledged_writes(self, request: ClientRequest) -> Blocker:
        """Return the present writes that may be acknowledged but are not yet events (SAFETY 27, 45)."""
        transactions = self._decisions.blocker_of_events(request.keys, request.shards)
        watches = self._watches
        positions = watches.uncommitted(request.shards)
        return transactions._replace(is_blocking=lambda: transactions.is_blocking() or watches.awaits_commit(positions))

    def _find_prepared_writes(self, request: ClientRequest) -> Blocker | None:
        """Return the prepared writes under the prefixes of a watch that starts now.

        Their `transact` may have returned already. The watch starts anyway when the wait ends, and then reports them.
        """
        if wire.NOW not in (request.operands or ()):
            return None
        shards = list(chain(request.shards, *(part.shards for part in _lists_of(request))))
        return blocker_of_prefixes(self.primary, self.store.locks, request.keys, shards)._replace(is_strict=False)

    def serve(self, request: ClientRequest, reply: PendingReply) -> None:
        """Let a request wait for events if all of its shards are served here, and otherwise say which are not."""
        admission = self.admission
        is_immediate = fields.is_immediate_watch(request.ack)
        if admission.is_served(request):
            if not _lists_of(request) or not self._start(request, reply):  # `_start` replies if it succeeds
                self._poll(request, reply, 0.0 if is_immediate else WAIT_MS)
        elif is_immediate:
            self._refuser.send(reply, wire.NOT_READY)  # returning tokens alone would imply that there are no events
        else:
            # The reply has a token for each shard that is served here, and a refusal for the others.
            admission.execute(request, reply, self.execute)

    def _start(self, request: ClientRequest, reply: PendingReply) -> bool:
        """Reply with the current tokens of the listed shards once they are committed, or else return False."""
        waits: dict[ReplicaGroup, int] = {}
        for part in _lists_of(request):
            if part.watches:  # the list also opens or closes watches
                waits |= self._watches.open.change(part)
        shard_lists = [part.shards for part in _lists_of(request)]
        tokens = MultiScanReply(reply.route, reply.request, reply.attempt, shard_lists, reply.deadline_ms)
        if not self.primary.serves(tokens.shards):
            return False
        tokens.timing = reply.timing
        tokens.values = [self._watches.current_tokens(shards)[1] for shards in tokens.shard_lists]
        self.primary.depend_on_groups(waits, tokens.shards)
        self.primary.reply_after_commit(tokens, waits)
        return True

    def _poll(self, request: ClientRequest, reply: PendingReply, wait_ms: float) -> None:
        self.state.timer.request()
        self._watches.handle(reply, request.keys, request.operands or (), _ids_of(request), wait_ms)

    def execute(self, request: ClientRequest, reply: PendingReply, chosen: Sequence[int]) -> dict[ReplicaGroup, int]:
        """Reply with the tokens of the chosen shards, and with no events."""
        versions, _ = reply.columns()
        tokens = request.operands or ()
        starts = [at for at in chosen if tokens[at] == wire.NOW]
        waits = self._watches.open.open_rows(_ids_of(request), request.keys, request.shards, starts)
        for at in chosen:
            versions[at] = self._watches.begin(waits, request.shards[at], tokens[at])
        reply.values = None
        return waits
