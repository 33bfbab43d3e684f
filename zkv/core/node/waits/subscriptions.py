"""Hold one long poll for each client, and reply to it when some of its interests have fired (SAFETY 55).

Each poll is answered once, and nothing is kept for a retry. A client that has missed a reply, or whose poll a node has
missed, gets GONE. It then repeats its waits with a new subscription, and they find the state as it is by then.

A client that sends no poll costs only the memory of its interests, because results are read when there is a poll for
them, and up to `REPLY_BYTES`. No reply needs a lease, so a poll does not end idle mode.

A step serves the awake subscriptions in turn until it has used `watch.STEP_WORK`, and gives each at most that much. The
others stay awake and are first in the next step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final

from zkv.core.limits import INTEREST_TOTAL_BYTES, SUBSCRIPTION_INTEREST_BYTES, WAITING_CLIENTS
from zkv.core.node.cluster.manager_link import ManagerLink
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.replication.primary import Primary
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.waits.interests import SILENT, UNCOMMITTED, Interest, ItemInterest, Round, Subscription
from zkv.core.node.waits.item_waits import ItemWaits
from zkv.core.node.waits.keys import KeyInterest, KeyInterests
from zkv.core.node.waits.prefixes import PrefixInterest, PrefixInterests
from zkv.core.node.waits.watch import BYTES_PER_WORK, REPLY_BYTES, WAIT_MS, WAIT_WORK, Watches
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address, user_of
from zkv.core.protocol.messages import WritesPart
from zkv.core.protocol.waits import FULL, ITEM, MAX_CHANGES, PREFIX, Fired, Poll
from zkv.core.shardmap import shard_of
from zkv.core.shares import Shares

EXPIRY_MS: Final = 30_000.0
"""A subscription ends when it has had no poll for this long."""
SWEEP_MS: Final = 100.0
"""The least interval between two passes over all subscriptions, which end polls and subscriptions and send marks."""
FULL_RETRY_MS: Final = 1000


class Subscriptions:
    """The subscriptions of one node."""

    def __init__(self, primary: Primary, budgets: Budgets, lines: ItemWaits, watches: Watches) -> None:
        self.state = primary.state
        self.primary = primary
        self._lines = lines
        self._watches = watches
        self._keys = KeyInterests(primary, budgets, watches)
        self._prefixes = PrefixInterests(watches)
        self._by_client: dict[int, Subscription] = {}
        self.awake: dict[Subscription, None] = {}
        """The subscriptions for which the node must call `serve` or `tick`. Read-only for other classes."""
        self.interests = 0
        """The number of interests of all clients."""
        self._size = 0
        self._client_shares = Shares()
        self._size_shares = Shares()
        self._writes = 0
        """Counts the writes while there are watches."""
        self._sweep_ms = inf
        self._map_version = 0

    # --- requests and writes ------------------------------------------------------------------------------------------

    def handle(self, client: int, poll: Poll, reply: PendingReply) -> None:
        """Apply the changes of a poll, and hold it."""
        self.state.stats.latency.exclude(reply)  # the wait is not a latency
        reply.versions = [0]
        subscription = self._subscription_for(client, poll, reply)
        if subscription is None:
            self.state.outbox.send_reply(reply)
            return
        if poll.number > subscription.number:
            if subscription.poll is not None:
                self._reply(subscription, [], None)
            subscription.number = poll.number
            for interest in filter(None, map(subscription.interests.get, poll.removed)):
                self._remove(interest)
            for row in poll.added:
                self._add(subscription, row)
        hold_ms = min(poll.hold_ms, wire.IDLE_POLL_MS)
        subscription.poll = reply
        subscription.until_ms = min(self.state.now_ms + hold_ms, reply.deadline_ms - SWEEP_MS)
        subscription.wake()

    def _subscription_for(self, client: int, poll: Poll, reply: PendingReply) -> Subscription | None:
        """Return the subscription that a poll continues, repeats or begins. Otherwise give the reply its status."""
        known = self._by_client.get(client)
        is_for_this_boot = poll.boot == self.state.boot
        has_later_epoch = known is None or poll.epoch > known.epoch
        if is_for_this_boot and known is not None and poll.epoch == known.epoch:
            if poll.number == known.number + 1 or self._repeats_held_poll(poll, known):
                return known
        elif is_for_this_boot and has_later_epoch and poll.number == 1:
            if known is not None:
                self._end(client)
            lacks_share = self.state.users.lacks_share(reply.route, self._client_shares, WAITING_CLIENTS)
            if len(self._by_client) < WAITING_CLIENTS and not lacks_share:
                self._client_shares.add(user_of(reply.route))
                new = self._by_client[client] = Subscription(reply.route, poll.epoch, self.awake, self.state.timer)
                new.marked_ms = self.state.now_ms
                new.marked_writes = self._writes
                return new
            reply.busy_ms = FULL_RETRY_MS
            reply.set_status(0, wire.BUSY)
            return None
        self.state.counters["polls without their subscription"] += 1
        reply.set_status(0, wire.GONE)
        return None

    def _repeats_held_poll(self, poll: Poll, known: Subscription) -> bool:
        """Return whether a poll is the retry of one that has no reply yet. The results of a lost reply are gone."""
        return poll.number == known.number and known.poll is not None

    def _add(self, subscription: Subscription, row: Sequence[Any]) -> None:
        name, kind, key, *details = row
        shards = details[0] if kind == PREFIX else [shard_of(key, self.state.settings.shards)]
        if name in subscription.interests or not self.primary.active.issuperset(shards):
            subscription.refused.append((name, None))
            return
        if (
            subscription.size >= SUBSCRIPTION_INTEREST_BYTES
            or self._size >= INTEREST_TOTAL_BYTES
            or self.state.users.lacks_share(subscription.route, self._size_shares, INTEREST_TOTAL_BYTES)
        ):
            subscription.refused.append((name, FULL))
            return
        interest: Interest
        if kind == ITEM:
            interest = ItemInterest(subscription, (name, key, details[0] if details else None), shards[0], self._lines)
        elif kind == PREFIX:
            tokens = details[1]
            interest = PrefixInterest(subscription, (name, key, shards, tokens), self._prefixes)
        else:
            version, call = details[:2]
            interest = KeyInterest(subscription, (name, key, version, call), shards[0], self._keys)
        subscription.interests[name] = interest
        if subscription.round is not None and interest in subscription.due:
            subscription.round.unexamined.append(interest)
        self._account(interest, 1)

    def _remove(self, interest: Interest) -> None:
        interest.remove()
        del interest.subscription.interests[interest.id]
        interest.subscription.due.pop(interest, None)
        self._account(interest, -1)

    def _account(self, interest: Interest, sign: int) -> None:
        self.interests += sign
        self._size += sign * interest.size
        interest.subscription.size += sign * interest.size
        self._size_shares.add(user_of(interest.subscription.route), sign * interest.size)
        self.primary.before_write = self._before_write if self.interests else None

    def end_all(self, is_ended: Callable[[Address], bool]) -> None:
        """End the subscriptions whose routes `is_ended` selects, and reply GONE to their polls."""
        for client, subscription in list(self._by_client.items()):
            if is_ended(subscription.route):
                self._end(client)
                if subscription.poll is not None:
                    subscription.poll.set_status(0, wire.GONE)
                    self.state.outbox.send_reply(subscription.poll)

    def _end(self, client: int) -> None:
        subscription = self._by_client.pop(client)
        self._client_shares.add(user_of(subscription.route), -1)
        self.awake.pop(subscription, None)
        for interest in list(subscription.interests.values()):
            self._remove(interest)
        if not self._by_client:
            self._prefixes.recent_keys.clear()

    def _before_write(self, part: WritesPart) -> None:
        if self._lines.has_groups:  # a plain delete or put can end a group too
            self._lines.on_writes(part.keys)
        if self._keys.by_key or self._keys.readers:
            self._keys.before_write(part)
        if self._prefixes.audiences.by_identity:
            self._writes += 1
            self._sweep_ms = min(self._sweep_ms, self.state.now_ms + WAIT_MS)
            self._prefixes.before_write(part)

    # --- replies ------------------------------------------------------------------------------------------------------

    def tick(self, manager_link: ManagerLink) -> float:
        """Reply to the polls that are due, and return the next due time. Call this before `Watches.tick`."""
        state = self.state
        has_moved = self._map_version != state.map.version
        self._map_version = state.map.version
        if has_moved or state.now_ms >= self._sweep_ms:
            if self.interests and manager_link.is_cut_off(state.now_ms):
                # Without a lease, this node may have been replaced, and a client without broadcasts would never know.
                self._lose({shard for shard in self.primary.active if not self.primary.covers((shard,))})
            self._sweep(has_moved=has_moved)
        return self.serve()

    def serve(self) -> float:
        """Do the part of `tick` that a write or a poll can need, which is faster. Return the next due time."""
        if self.primary.deactivated:
            self._lose(self.primary.deactivated)
        if not self.awake:
            return self._sweep_ms
        watches = self._watches
        is_behind = False
        limit = watches.work_limit()
        for subscription in list(self.awake):
            if watches.work >= limit:
                is_behind = True
                break
            del self.awake[subscription]
            was_unfinished = subscription.round is not None  # so it may have missed a commit
            self._serve(subscription)
            if was_unfinished or subscription.round is not None:
                is_behind = True
        self._keys.results.clear()
        watches.found.clear()
        return self.state.now_ms if is_behind and self.awake else self._sweep_ms

    def _lose(self, shards: set[int]) -> None:
        self._prefixes.forget(shards)
        if not shards:
            return
        bits = sum(1 << shard for shard in shards)
        for subscription in self._by_client.values():
            for interest in subscription.interests.values():
                if interest.is_in(bits):
                    interest.is_lost = True
                    subscription.wake(interest)

    def _sweep(self, *, has_moved: bool) -> None:
        """Wake or end the subscriptions that are due. After a map change, a reply tells each client of the new map."""
        now_ms = self.state.now_ms
        self._sweep_ms = inf
        for client, subscription in list(self._by_client.items()):
            if subscription.poll is not None and has_moved:
                subscription.until_ms = min(subscription.until_ms, now_ms + WAIT_MS)
            if now_ms < self._due_ms(subscription):
                self._sweep_by(self._due_ms(subscription))
            elif subscription.poll is None:
                self._end(client)
            else:
                self.awake[subscription] = None

    def _due_ms(self, subscription: Subscription) -> float:
        has_outdated_marks = subscription.marks and subscription.marked_writes != self._writes
        if subscription.poll is not None and has_outdated_marks:
            return min(subscription.until_ms, subscription.marked_ms + WAIT_MS)
        return subscription.until_ms

    def _sweep_by(self, due_ms: float) -> None:
        self._sweep_ms = min(self._sweep_ms, max(due_ms, self.state.now_ms + SWEEP_MS))

    def _serve(self, subscription: Subscription) -> None:
        """Begin or continue a round, and reply at its end if an interest has fired or the poll is due."""
        if subscription.poll is None:
            return
        self._watches.work += WAIT_WORK
        current = subscription.round or Round(subscription.due)
        now_ms = self.state.now_ms
        if subscription.refused and current.results:  # one reply may not have room for both
            self._reply(subscription, [], None)
        elif not self._examine(subscription, current) and now_ms < subscription.until_ms:
            if current.first_marks is None:
                current.first_marks = self._prefixes.marks_after(subscription.marks)[0]
            subscription.round = current
            subscription.wake()
        else:
            subscription.round = None
            if current.results or subscription.refused or now_ms >= self._due_ms(subscription):
                self._watches.work += current.size // BYTES_PER_WORK
                wants_marks = current.has_events or now_ms >= subscription.marked_ms + WAIT_MS
                marks = None
                if wants_marks and current.is_complete():
                    marks = self._marks(subscription, current)
                self._reply(subscription, current.results, marks)
            elif subscription.due:
                subscription.wake()  # any commit may complete a result
        self._sweep_by(self._due_ms(subscription))

    def _examine(self, subscription: Subscription, current: Round) -> bool:
        """Examine interests for one step. Return whether none is left or the reply is full, which ends the round."""
        watches = self._watches
        results = current.results
        limit = watches.work_limit()
        most = MAX_CHANGES - len(subscription.refused)
        while current.unexamined and len(results) < most and current.size < REPLY_BYTES:
            if watches.work >= limit:
                return False
            watches.work += WAIT_WORK
            interest = current.unexamined.popleft()
            if interest not in subscription.due:
                continue
            result, size = (None, 0) if interest.is_lost else interest.examine(REPLY_BYTES - current.size)
            current.size += size
            if result is SILENT:
                del subscription.due[interest]
            elif result is not UNCOMMITTED:
                results.append((interest.id, result))
                if type(interest) is PrefixInterest:
                    current.has_events = True
                self._remove(interest)
        return True

    def _marks(self, subscription: Subscription, ended: Round) -> list[tuple[int, int]]:
        marks = ended.marks()
        if marks is None:
            marks, cover_all_writes = self._prefixes.marks_after(subscription.marks)
        else:
            cover_all_writes = False
        subscription.marks.update(marks)
        subscription.marked_ms = self.state.now_ms
        subscription.marked_writes = self._writes if cover_all_writes else -1
        return marks

    def _reply(
        self, subscription: Subscription, results: list[tuple[int, Any]], marks: list[tuple[int, int]] | None
    ) -> None:
        reply = subscription.poll
        subscription.poll = None
        assert reply is not None
        reply.values = [Fired(results + subscription.refused, marks)]
        subscription.refused = []
        subscription.until_ms = self.state.now_ms + EXPIRY_MS
        self.state.outbox.send_reply(reply)
