"""Answers watches: tells clients what was committed under a prefix, as soon as it is, without a buffer for each client.

A client's request has a *token* for each shard, the version up to which it has seen everything, and waits here until
there is something newer (a long poll). The node keeps nothing else of a watch: the events come from the history that
every replica keeps anyway. So a slow client costs nothing, and one whose node has died asks the next with the same
tokens. If the history does not reach back to a token the answer is GONE, instead of leaving a gap.

Events are sent once they are committed, in the order of versions within a shard, so in order for each key.

A *patient* request needs no lease, and so does not end a rest: what is committed stays so, and its answer does not say
that there is nothing newer.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from zkv.core.namespaces import hidden_from
from zkv.core.node.replication.primary import Primary
from zkv.core.node.serving.replies import Reply
from zkv.core.node.serving.watch_history import Event
from zkv.core.node.state import NodeState
from zkv.core.node.storage.sizes import size_of
from zkv.core.protocol import wire
from zkv.core.protocol.messages import WatchEvents

WAIT_MS: Final = 300.0
"""How long a request waits for an event: less than the time after which a client tries again."""
MARGIN_MS: Final = 50.0
"""A request is answered this long before its deadline."""
POLLS_LIMIT: Final = 4096
"""Maximum waiting requests. Further ones are answered at once."""
REPLY_BYTES: Final = 1024 * 1024
REPLY_EVENTS: Final = 4096
IDLE_MS: Final = 5000.0
"""Shards that no client has asked for in this time are not tracked any more."""
UNTRACK_INTERVAL_MS: Final = 500.0
"""Interval between checks for them."""

Key = str | bytes


class Poll:
    """One waiting request."""

    __slots__ = ("places", "prefixes", "reply", "tokens", "until_ms")

    def __init__(self, reply: Reply, prefixes: Sequence[Key], tokens: Sequence[int], until_ms: float) -> None:
        self.reply = reply
        self.prefixes = prefixes
        self.tokens = list(tokens)
        self.until_ms = until_ms
        self.places: dict[int, int] = dict(zip(reply.shards, range(len(tokens)), strict=True))
        """shard -> position in the request."""


class Watches:
    """All watches of one node."""

    def __init__(self, state: NodeState, primary: Primary) -> None:
        self.state = state
        self.primary = primary
        self._polls: dict[Poll, None] = {}
        self._untracked_ms = float("-inf")

    @property
    def waiting(self) -> int:
        """Requests that wait for an event."""
        return len(self._polls)

    def handle(self, reply: Reply, prefixes: Sequence[Key], tokens: Sequence[int], ack: int) -> None:
        """A WATCH on shards that are all served here: answer it, or let it wait."""
        state, history = self.state, self.state.history
        reply.versions, reply.values = list(tokens), [None] * len(tokens)
        if wire.NOW in tokens:
            waits: dict[Any, int] = {}
            for place, (shard, token) in enumerate(zip(reply.shards, tokens, strict=True)):
                reply.versions[place] = self.begin(waits, shard, token)
            self.primary.reply_after_commit(reply, waits)
            return
        wait_ms = {wire.WATCH_NO_WAIT: 0.0, wire.WATCH_IDLE_POLL: wire.IDLE_POLL_MS}.get(ack, WAIT_MS)
        until_ms = min(state.now_ms + wait_ms, reply.deadline_ms - MARGIN_MS)
        poll = Poll(reply, prefixes, tokens, until_ms)
        history.track(
            dict(zip(reply.shards, tokens, strict=True)), state.now_ms + (ack == wire.WATCH_IDLE_POLL) * wait_ms
        )
        if (
            self._collect_events(poll, self._changed_shards(poll))
            or len(self._polls) >= POLLS_LIMIT
            or until_ms <= state.now_ms
        ):
            self._send_reply(poll)
        else:
            self._polls[poll] = None

    def begin(self, waits: dict[Any, int], shard: int, token: int) -> int:
        """Return the token of a watch, or a new one if it begins now: the reply then waits for the commit of all before
        it (`waits`)."""
        if token != wire.NOW:
            return token
        self.primary.depend_on_shard(waits, shard)
        return max(self.state.store.positions[shard], self.state.history.floor(shard))

    def on_map_changed(self) -> None:
        """The map has changed: patient requests may be waiting at the wrong node."""
        for poll in self._polls:
            poll.until_ms = min(poll.until_ms, self.state.now_ms + WAIT_MS)

    def tick(self) -> float:
        """Answer requests that have events or have waited long enough. Return when the next of the others is due."""
        state, history = self.state, self.state.history
        touched, history.touched = history.touched, set()
        left, self.primary.deactivated = self.primary.deactivated, set()
        for poll in list(self._polls):
            has_events = self._collect_events(poll, touched & poll.places.keys()) if touched else False
            if has_events or state.now_ms >= poll.until_ms or not left.isdisjoint(poll.places):
                del self._polls[poll]
                self._send_reply(poll)
        for shard in touched:
            track = history.tracks.get(shard)
            if track is not None and track.events and track.events[-1].version > self.committed(shard):
                history.touched.add(shard)
        if history.tracks and state.now_ms >= self._untracked_ms + UNTRACK_INTERVAL_MS:
            self._untracked_ms = state.now_ms
            history.untrack(state.now_ms - IDLE_MS)
        state.tick_due |= bool(self._polls or history.tracks)  # a commit brings events
        return min((poll.until_ms for poll in self._polls), default=float("inf"))

    def committed(self, shard: int) -> int:
        """The version up to which we know the shard to be committed."""
        group = self.primary.group_of[shard]
        known = self.state.store.committed[shard]
        if group is None or shard not in self.primary.active:
            return known
        return max(known, self.primary.bases[shard] + group.committed)

    def _changed_shards(self, poll: Poll) -> list[int]:
        """Shards that may have new events. The others, mostly all, cost no more than this check."""
        positions, tracks, tokens = self.state.store.positions, self.state.history.tracks, poll.tokens
        return [
            shard
            for shard, place in poll.places.items()
            if positions[shard] > tokens[place] or shard not in tracks or tracks[shard].floor > tokens[place]
        ]

    def _collect_events(self, poll: Poll, shards: Iterable[int]) -> bool:
        """Put new events of these shards into the answer. Return whether there are any."""
        has_events = False
        room = REPLY_BYTES
        for shard in shards:
            if room > 0 and (size := self._collect_shard_events(poll, shard, poll.places[shard])):
                has_events = True
                room -= size
        return has_events

    def _collect_shard_events(self, poll: Poll, shard: int, place: int) -> int:
        """Add the new events for one operation. Return their size; 0: there are none."""
        reply, track = poll.reply, self.state.history.tracks.get(shard)
        token = poll.tokens[place]
        if track is None or token < track.floor:
            reply.set_status(place, wire.GONE)
            return 1
        committed, prefix = self.committed(shard), poll.prefixes[place]
        kind, hidden = type(prefix), hidden_from(prefix)
        found: list[Event] = []
        size = 0
        is_complete = True
        for event in track.after(token):
            if event.version > committed:
                break
            token = event.version
            if type(event.key) is kind and event.key.startswith(prefix) and not event.key.startswith(hidden):  # type: ignore[arg-type]
                found.append(event)
                size += 1 + size_of(event.key) + size_of(event.value)
                if size >= REPLY_BYTES or len(found) >= REPLY_EVENTS:
                    is_complete = False
                    break
        poll.tokens[place] = reply.versions[place] = max(token, committed) if is_complete else token
        if found:
            assert reply.values is not None
            versions, kinds, keys, values, expiries = zip(*found, strict=True)
            reply.values[place] = WatchEvents(
                wire.pack_u64(versions), bytes(kinds), keys, values, wire.pack_u64(expiries)
            )
        return size

    def _send_reply(self, poll: Poll) -> None:
        """Send the answer. For a shard that is no longer served here, it contains only what was committed here."""
        state, reply, primary = self.state, poll.reply, self.primary
        moved = set(self._changed_shards(poll))
        values, versions, bases = reply.values or [], reply.versions, primary.bases
        for shard, place in poll.places.items():
            if values[place] is not None:
                continue
            if shard not in primary.active:
                reply.set_status(place, wire.NOT_READY)
            elif shard in moved:
                self._collect_shard_events(poll, shard, place)
            elif (group := primary.group_of[shard]) is not None:
                # There is no event between token and commit point, so quiet shards move along as well: a copy that is
                # made later does not know older events.
                versions[place] = max(versions[place], bases[shard] + group.committed)
        if not any(values):
            reply.values = None
        state.send_reply(reply)
