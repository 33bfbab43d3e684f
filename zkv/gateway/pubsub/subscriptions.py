"""The subscriptions of a gateway's connections, and the followers that deliver messages to them.

All messages are entries of one stream in database 0, which gives them one order. Each account follows it with its own
rights while it has subscribers. A subscription changes only after the follower has delivered every entry that existed
when the command arrived. A subscriber therefore gets no message from before its SUBSCRIBE, and all from before its
UNSUBSCRIBE. If the follower cannot continue without a gap, its subscribers are disconnected. A later PUBLISH on this
gateway waits for the change (see `pending_changes`).

An EXEC or a script adds its messages to the stream within its own transaction.

A change takes effect here first, is then shared with the other gateways, and is acknowledged last. A client that has
counted a subscriber can therefore publish to it, and a subscriber that has its acknowledgement is counted everywhere.
The changes that a connection has sent together share both waits, for the follower and for the other gateways.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import chain
from typing import Any, Final, Protocol

from zkv import AsyncFollower
from zkv.client.internal.keys import Key
from zkv.core.gateway_keys import MESSAGES
from zkv.core.prefix_tree import PrefixTree
from zkv.core.shares import Shares
from zkv.errors import TimedOut, Unavailable, ZkvError
from zkv.gateway import limits
from zkv.gateway.accounts import Account
from zkv.gateway.formats.patterns import Pattern
from zkv.gateway.outages.holds import Dropped
from zkv.gateway.pubsub.pending_changes import CHANNEL, KINDS, PATTERN, SHARD_CHANNEL, Kind, PendingChanges
from zkv.gateway.pubsub.subscriber_counts import SubscriberCounts
from zkv.gateway.resp.replies import CommandError, Push
from zkv.runtime.clock import now_s

_LOG: Final = logging.getLogger("zkv.gateway")
_TURN_S: Final = 0.005
"""A follower that has delivered messages for this long lets the connections run."""


class Listener(Protocol):
    """What subscriptions need of a session."""

    account: Account | None
    subscriptions: int
    peer: Any
    """Its connection, a `zkv.gateway.network.connection.Connection`."""


def message_stream(kv: Any, key: Key = MESSAGES) -> Any:
    """Return the stream, as a client, a pipeline or a transaction has it. Outside database 0, `key` is qualified."""
    return kv.stream(key, maxlen=limits.KEPT_MESSAGES, max_age_s=limits.KEPT_MESSAGES_S)


class _Feed:
    """The follower of one account."""

    def __init__(
        self, follower: AsyncFollower, deliver: Callable[[_Feed, Any], None], on_failure: Callable[[_Feed], None]
    ) -> None:
        self.users = 0
        """The subscribers, and the commands that are waiting to change a subscription."""
        self._follower = follower
        self._progress = asyncio.Event()
        self._failure: ZkvError | None = None
        self.task = asyncio.create_task(self._follow(deliver, on_failure))

    async def catch_up(self, stream: Any) -> None:
        """Return when all entries that exist now have been delivered."""
        # The last id of a stream that has expired may be that of no entry, so the follower would never reach it.
        newest = await stream.read(self._follower.position, 1, reverse=True)
        while self._failure is None and newest and self._follower.position < newest[0].id:
            self._progress.clear()
            await self._progress.wait()
        if self._failure is not None:
            raise self._failure

    async def _follow(self, deliver: Callable[[_Feed, Any], None], on_failure: Callable[[_Feed], None]) -> None:
        pause_s = now_s() + _TURN_S
        try:
            async for entry in self._follower:
                deliver(self, entry.value)
                self._progress.set()
                if now_s() > pause_s:
                    await asyncio.sleep(0)
                    pause_s = now_s() + _TURN_S
        except Exception as error:  # noqa: BLE001 - no subscriber may be left waiting in vain
            _LOG.warning("subscribers are disconnected, because they may miss messages: %s", error)
            self._failure = Unavailable(f"the gateway cannot follow the published messages: {error}")
            self._progress.set()
            on_failure(self)


class _Subscriber:
    """A session that has subscriptions."""

    def __init__(self, session: Listener, feed: _Feed, on_end: Callable[[object], None]) -> None:
        self.session = session
        self.feed = feed
        self.on_end = on_end
        self.user = session.account.user if session.account else None
        self.names: dict[Kind, dict[bytes, None]] = {kind: {} for kind in KINDS}

    def send(self, push: Push) -> None:
        """Send a message or an acknowledgement."""
        self.session.peer.send(push)

    def count(self, kind: Kind) -> int:
        """Return the number with which a change is acknowledged."""
        shard_channels = len(self.names[SHARD_CHANNEL])
        return shard_channels if kind == SHARD_CHANNEL else self.session.subscriptions - shard_channels


class _Audience:
    """The subscribers of one channel or pattern. Each feed visits only its own."""

    def __init__(self) -> None:
        self.by_feed: dict[_Feed, dict[_Subscriber, None]] = {}
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def add(self, subscriber: _Subscriber) -> None:
        """Add a new subscriber."""
        self.by_feed.setdefault(subscriber.feed, {})[subscriber] = None
        self._size += 1

    def remove(self, subscriber: _Subscriber) -> None:
        """Remove one of the subscribers."""
        del self.by_feed[subscriber.feed][subscriber]
        if not self.by_feed[subscriber.feed]:
            del self.by_feed[subscriber.feed]
        self._size -= 1


class Subscriptions:
    """All subscriptions of one gateway. A change sends its own acknowledgements, so that no message overtakes them."""

    def __init__(self, accounts: Callable[[], Iterable[Account]], has_several_users: Callable[[], bool]) -> None:
        """`accounts` returns those that are open."""
        self._has_several_users = has_several_users
        self.counts = SubscriberCounts(accounts)
        self.pending = PendingChanges()
        self._feeds: dict[Account, _Feed] = {}
        self._subscribers: dict[Listener, _Subscriber] = {}
        self._audiences: dict[Kind, dict[bytes, _Audience]] = {kind: {} for kind in KINDS}
        self._patterns: dict[bytes, Pattern] = {}
        self._by_prefix: PrefixTree[dict[Pattern, None]] = PrefixTree()
        """The patterns by the text before their first wildcard. A channel is matched only against those that fit."""
        self._count = self._pattern_bytes = 0
        self._count_shares = Shares()
        self._pattern_shares = Shares()
        self._pattern_users: dict[bytes, Hashable] = {}
        """A pattern counts towards the share of the user that has subscribed to it first."""

    def receivers(self, kind: Kind, channel: bytes) -> int:
        """Return how many times a message on a channel would be delivered."""
        return sum(len(audience) for _, audience in self._deliveries(kind, channel))

    def names(self, session: Listener, kind: Kind) -> Iterable[bytes]:
        """Return the channels or patterns to which a session is subscribed."""
        subscriber = self._subscribers.get(session)
        return () if subscriber is None else subscriber.names[kind]

    async def subscribe(self, session: Listener, kind: Kind, names: Sequence[bytes]) -> None:
        """Add subscriptions. Raises CommandError or ZkvError, and adds none then."""
        session.peer.begin_change(kind, names)
        self._check_room(session, kind, names)
        patterns = {}
        if kind == PATTERN:
            for name in dict.fromkeys(names):
                patterns[name] = self._patterns.get(name) or Pattern(name)
                await asyncio.sleep(0)  # compiling is slow
        async with self._caught_up(session) as feed:
            self._check_room(session, kind, names)
            subscriber = self._subscribers.get(session) or self._admit(session, feed)
            session.peer.end_change()
            for name in names:
                if name not in subscriber.names[kind]:
                    self._add(subscriber, kind, name, patterns.get(name))
                subscriber.send(Push([kind.letter + b"subscribe", name, subscriber.count(kind)]))

    async def unsubscribe(self, session: Listener, kind: Kind, names: Sequence[bytes]) -> None:
        """Remove some subscriptions, or without `names` all of one kind. Raises ZkvError, and removes none then."""
        session.peer.begin_change(kind, names)
        if session in self._subscribers:
            async with self._caught_up(session):
                if session not in self._subscribers:
                    raise Dropped  # its connection is ending, and an acknowledgement would hide missed messages
        subscriber = self._subscribers.get(session)
        chosen: Sequence[bytes | None] = names or list(self.names(session, kind)) or [None]
        if subscriber is None:
            for name in chosen:
                session.peer.send(Push([kind.letter + b"unsubscribe", name, 0]))
            return
        session.peer.end_change()
        for name in chosen:
            if name is not None and name in subscriber.names[kind]:
                self._remove(subscriber, kind, name)
            subscriber.send(Push([kind.letter + b"unsubscribe", name, subscriber.count(kind)]))
        if not session.subscriptions:
            self.end(session)

    def end(self, session: Listener) -> None:
        """Remove all subscriptions of a session at once, without acknowledgements."""
        subscriber = self._subscribers.pop(session, None)
        if subscriber is not None:
            session.peer.ended.remove_done_callback(subscriber.on_end)
            for kind, names in subscriber.names.items():
                for name in list(names):
                    self._remove(subscriber, kind, name)
            self._release(subscriber.feed)

    def _check_room(self, session: Listener, kind: Kind, names: Sequence[bytes]) -> None:
        subscriber = self._subscribers.get(session)
        new = {name for name in names if subscriber is None or name not in subscriber.names[kind]}
        if session.subscriptions + len(new) > limits.CONNECTION_SUBSCRIPTIONS:
            raise CommandError(f"ERR a connection may have at most {limits.CONNECTION_SUBSCRIPTIONS:,} subscriptions")
        if self._count + len(new) > limits.SUBSCRIPTIONS:
            raise CommandError(f"ERR a gateway may have at most {limits.SUBSCRIPTIONS:,} subscriptions")
        added_bytes = sum(len(name) for name in new if name not in self._patterns) if kind == PATTERN else 0
        if self._pattern_bytes + added_bytes > limits.SUBSCRIBED_PATTERN_BYTES:
            raise CommandError(f"ERR a gateway's patterns may have {limits.SUBSCRIBED_PATTERN_BYTES:,} bytes in all")
        account = session.account
        if account is not None and self._has_several_users():
            if new and self._count_shares.lacks_room(account.user, limits.SUBSCRIPTIONS, len(new)):
                raise CommandError(f"ERR {account.describe_share('subscriptions')}")
            if added_bytes and self._pattern_shares.lacks_room(
                account.user, limits.SUBSCRIBED_PATTERN_BYTES, added_bytes
            ):
                raise CommandError(f"ERR {account.describe_share('patterns')}")

    def _admit(self, session: Listener, feed: _Feed) -> _Subscriber:
        subscriber = self._subscribers[session] = _Subscriber(session, feed, lambda _: self.end(session))
        session.peer.ended.add_done_callback(subscriber.on_end)
        feed.users += 1
        return subscriber

    def _add(self, subscriber: _Subscriber, kind: Kind, name: bytes, pattern: Pattern | None) -> None:
        if pattern is not None and name not in self._patterns:
            self._patterns[name] = pattern
            self._by_prefix.setdefault(pattern.prefix, {})[pattern] = None
            self._pattern_bytes += len(name)
            self._pattern_users[name] = subscriber.user
            self._pattern_shares.add(subscriber.user, len(name))
        self._audiences[kind].setdefault(name, _Audience()).add(subscriber)
        self.counts.set(kind.letter, name, len(self._audiences[kind][name]))
        subscriber.names[kind][name] = None
        subscriber.session.subscriptions += 1
        self._count += 1
        self._count_shares.add(subscriber.user)

    def _remove(self, subscriber: _Subscriber, kind: Kind, name: bytes) -> None:
        del subscriber.names[kind][name]
        self._audiences[kind][name].remove(subscriber)
        self.counts.set(kind.letter, name, len(self._audiences[kind][name]))
        subscriber.session.subscriptions -= 1
        self._count -= 1
        self._count_shares.add(subscriber.user, -1)
        if not self._audiences[kind][name]:
            del self._audiences[kind][name]
            if kind == PATTERN:
                self._remove_pattern(self._patterns.pop(name))

    def _remove_pattern(self, pattern: Pattern) -> None:
        self._pattern_bytes -= len(pattern.text)
        self._pattern_shares.add(self._pattern_users.pop(pattern.text), -len(pattern.text))
        alike = self._by_prefix.matches(pattern.prefix)[-1]
        del alike[pattern]
        if not alike:
            self._by_prefix.remove(pattern.prefix)

    # --- following ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _caught_up(self, session: Listener) -> AsyncIterator[_Feed]:
        """Yield the feed of a session's account, once it has delivered all that has been published so far."""
        lookahead = session.peer.lookahead
        if lookahead.is_caught_up and session in self._subscribers:
            yield self._subscribers[session].feed
            return
        arrived = lookahead.arrived
        account = session.account
        assert account is not None
        stream = message_stream(account.database().client)
        feed = None
        try:
            async with asyncio.timeout(account.database().client.timeout_s):
                if account not in self._feeds:
                    follower = await stream.follow()
                    if account not in self._feeds:  # another connection may have made the feed meanwhile
                        self._feeds[account] = _Feed(follower, self._deliver, self._disconnect)
                feed = self._feeds[account]
                feed.users += 1
                await feed.catch_up(stream)
            lookahead.caught_up_with = arrived
            yield feed
        except TimeoutError:
            raise TimedOut("earlier messages could not be delivered in time", outcome_unknown=False) from None
        finally:
            if feed is not None:
                self._release(feed)

    def _release(self, feed: _Feed) -> None:
        feed.users -= 1
        if not feed.users:
            feed.task.cancel()
            self._forget(feed)

    def _forget(self, feed: _Feed) -> None:
        self._feeds = {account: other for account, other in self._feeds.items() if other is not feed}

    def _disconnect(self, feed: _Feed) -> None:
        self._forget(feed)
        for session, subscriber in list(self._subscribers.items()):
            if subscriber.feed is feed:
                self.end(session)
                session.peer.close()

    def _deliveries(self, kind: Kind, channel: bytes) -> Iterator[tuple[list[bytes], _Audience]]:
        """Yield how a message on a channel begins, and who gets it in that form."""
        audience = self._audiences[kind].get(channel)
        if audience:
            yield [kind.letter + b"message", channel], audience
        if kind != CHANNEL:  # patterns do not apply to shard channels
            return
        for pattern in chain.from_iterable(self._by_prefix.matches(channel)):
            if pattern.matches(channel):
                yield [b"pmessage", pattern.text, channel], self._audiences[PATTERN][pattern.text]

    def _deliver(self, feed: _Feed, value: Any) -> None:
        is_sharded, channel, message = value
        kind = SHARD_CHANNEL if is_sharded else CHANNEL
        for beginning, audience in self._deliveries(kind, channel):
            push = Push([*beginning, message])
            for subscriber in audience.by_feed.get(feed, ()):
                subscriber.send(push)
