"""Hold one long poll for each client, and reply to it when some of its interests have fired (SAFETY 55).

Each poll is answered once, and nothing is kept for a retry. A client that has missed a reply, or whose poll a node has
missed, gets GONE. It then repeats its waits with a new subscription, and they find the state as it is by then.

A client that sends no poll costs only the memory of its interests, because results are read when there is a poll for
them, and up to `REPLY_BYTES`. No reply needs a lease, so a poll does not end idle mode.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from math import inf
from typing import Any, Final

from zkv.core.limits import INTEREST_TOTAL_BYTES, SUBSCRIPTION_INTEREST_BYTES, WAITING_CLIENTS
from zkv.core.node.manager_link import ManagerLink
from zkv.core.node.serving.replies import PendingReply
from zkv.core.node.serving.watch import REPLY_BYTES, WAIT_MS, Watches
from zkv.core.node.transactions.step_executor import StepExecutor
from zkv.core.node.waits.interests import SILENT, UNCOMMITTED, Interest, ItemInterest, Subscription
from zkv.core.node.waits.keys import KeyInterest, KeyInterests
from zkv.core.node.waits.prefixes import PrefixInterest, PrefixInterests
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.messages import WritesPart
from zkv.core.protocol.waits import FULL, ITEM, MAX_CHANGES, PREFIX, Fired, Poll
from zkv.core.shardmap import shard_of

EXPIRY_MS: Final = 30_000.0
"""A subscription ends when it has had no poll for this long."""
SWEEP_MS: Final = 100.0
"""The least interval between two passes over all subscriptions, which end polls and subscriptions and send marks."""
FULL_RETRY_MS: Final = 1000


class Subscriptions:
    """The subscriptions of one node."""

    def __init__(self, steps: StepExecutor, watches: Watches) -> None:
        self.state, self.primary = steps.state, steps.primary
        self._lines = steps.item_waits
        self._keys, self._prefixes = KeyInterests(steps, watches), PrefixInterests(watches)
        self._by_client: dict[int, Subscription] = {}
        self.awake: dict[Subscription, None] = {}
        """The subscriptions for which the node must call `serve` or `tick`. Read-only for other classes."""
        self.interests = 0
        """The number of interests of all clients."""
        self._size = 0
        self._writes = 0
        """Counts the writes while there are watches."""
        self._sweep_ms = inf
        self._map_version = 0

    # --- requests and writes ------------------------------------------------------------------------------------------

    def handle(self, client: int, poll: Poll, reply: PendingReply) -> None:
        """Apply the changes of a poll, and hold it."""
        reply.timing, reply.versions = None, [0]  # the wait is not a latency
        if (subscription := self._subscription_for(client, poll, reply)) is None:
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
        if poll.boot == self.state.boot and known is not None and poll.epoch == known.epoch:
            if poll.number == known.number + 1 or (poll.number == known.number and known.poll is not None):
                return known
        elif poll.boot == self.state.boot and poll.number == 1 and (known is None or poll.epoch > known.epoch):
            if known is not None:
                self._end(client)
            if len(self._by_client) < WAITING_CLIENTS:
                new = self._by_client[client] = Subscription(reply.route, poll.epoch, self.awake, self.state.timer)
                new.marked_ms, new.marked_writes = self.state.now_ms, self._writes
                return new
            reply.busy_ms = FULL_RETRY_MS
            reply.set_status(0, wire.BUSY)
            return None
        self.state.counters["polls without their subscription"] += 1
        reply.set_status(0, wire.GONE)
        return None

    def _add(self, subscription: Subscription, row: Sequence[Any]) -> None:
        name, kind, key, *details = row
        shards = details[0] if kind == PREFIX else [shard_of(key, self.state.settings.shards)]
        if name in subscription.interests or not self.primary.active.issuperset(shards):
            subscription.refused.append((name, None))
            return
        if subscription.size >= SUBSCRIPTION_INTEREST_BYTES or self._size >= INTEREST_TOTAL_BYTES:
            subscription.refused.append((name, FULL))
            return
        interest: Interest
        if kind == ITEM:
            interest = ItemInterest(subscription, name, key, shards[0], self._lines)
        elif kind == PREFIX:
            interest = PrefixInterest(subscription, (name, key, details[0], details[1]), self._prefixes)
        else:
            interest = KeyInterest(subscription, (name, key, details[0], details[1]), shards[0], self._keys)
        subscription.interests[name] = interest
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
        self.awake.pop(subscription, None)
        for interest in list(subscription.interests.values()):
            self._remove(interest)

    def _before_write(self, part: WritesPart) -> None:
        if self._keys.by_key:
            self._keys.before_write(part)
        if self._prefixes.lengths:
            self._writes += 1
            self._sweep_ms = min(self._sweep_ms, self.state.now_ms + WAIT_MS)
            self._prefixes.before_write(part)

    # --- replies ------------------------------------------------------------------------------------------------------

    def tick(self, manager_link: ManagerLink) -> float:
        """Reply to the polls that are due, and return the next due time. Call this before `Watches.tick`."""
        state = self.state
        has_moved, self._map_version = self._map_version != state.map.version, state.map.version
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
        if self.awake:
            awake = list(self.awake)
            self.awake.clear()
            for subscription in awake:
                self._serve(subscription)
            self._keys.results.clear()
        return self._sweep_ms

    def _lose(self, shards: set[int]) -> None:
        self._prefixes.forget(shards)
        bits = sum(1 << shard for shard in shards)
        for subscription in self._by_client.values() if shards else ():
            for interest in subscription.interests.values():
                if interest.is_in(bits):
                    interest.is_lost = True
                    subscription.wake(interest)

    def _sweep(self, *, has_moved: bool) -> None:
        """Wake or end the subscriptions that are due. After a map change, a reply tells each client of the new map."""
        now_ms, self._sweep_ms = self.state.now_ms, inf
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
        needs_marks = (
            subscription.poll is not None and subscription.marks and subscription.marked_writes != self._writes
        )
        return min(subscription.until_ms, subscription.marked_ms + WAIT_MS if needs_marks else inf)

    def _sweep_by(self, due_ms: float) -> None:
        self._sweep_ms = min(self._sweep_ms, max(due_ms, self.state.now_ms + SWEEP_MS))

    def _serve(self, subscription: Subscription) -> None:
        """Examine the due interests of a subscription, and reply if one has fired or the poll is due."""
        if subscription.poll is None:
            return
        now_ms, results, room_bytes = self.state.now_ms, [], REPLY_BYTES
        unexamined, has_events = len(subscription.due), False
        for interest in list(islice(subscription.due, MAX_CHANGES - len(subscription.refused))):
            result, size = (None, 0) if interest.is_lost else interest.examine(room_bytes)
            unexamined -= 1
            if result is SILENT:
                del subscription.due[interest]
            elif result is not UNCOMMITTED:
                results.append((interest.id, result))
                has_events |= type(interest) is PrefixInterest
                self._remove(interest)
            if (room_bytes := room_bytes - size) <= 0:
                break
        if results or subscription.refused or now_ms >= self._due_ms(subscription):
            wants_marks = has_events or now_ms >= subscription.marked_ms + WAIT_MS
            self._reply(subscription, results, self._marks(subscription) if wants_marks and not unexamined else None)
        elif subscription.due:
            subscription.wake()  # any commit may complete a result
        self._sweep_by(self._due_ms(subscription))

    def _marks(self, subscription: Subscription) -> list[tuple[int, int]]:
        marks, is_complete = self._prefixes.marks_after(subscription.marks)
        subscription.marks.update(marks)
        subscription.marked_ms, subscription.marked_writes = self.state.now_ms, self._writes if is_complete else -1
        return marks

    def _reply(
        self, subscription: Subscription, results: list[tuple[int, Any]], marks: list[tuple[int, int]] | None
    ) -> None:
        reply, subscription.poll = subscription.poll, None
        assert reply is not None
        reply.values, subscription.refused = [Fired(results + subscription.refused, marks)], []
        subscription.until_ms = self.state.now_ms + EXPIRY_MS
        self.state.outbox.send_reply(reply)
