"""The core of a client: operations in, frames out, results when they are certain. No socket, no clock, no thread.

`routing` queues a call's operations for their nodes. `sending` sends them in requests, and retries what fails. This
module takes the answers. `ending` ends operations without an answer, and says whether they may have been done (SAFETY
25). `contact` finds out which peers are still running.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from zkv.core import features, operations
from zkv.core.client import failure_outcome
from zkv.core.client.batches import Batch, Try
from zkv.core.client.calls import (
    ABSENT,
    DENIED,
    GONE,
    REFUSED,
    TIMED_OUT,
    UNAVAILABLE,
    UNREACHABLE,
    UNSUPPORTED,
    Call,
    Failure,
)
from zkv.core.client.fast_path import Alone
from zkv.core.client.liveness import ACCUSE_AFTER_MS, CONTACT_MAX_MS, PULL_MS, Contact
from zkv.core.client.pending_peers import Denial, Presence
from zkv.core.client.retry_policy import BACKOFF_MAX_MS
from zkv.core.client.routing import Routing
from zkv.core.client.sending import Sending
from zkv.core.client.state import Common
from zkv.core.client.unanswered import Ending
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, Address
from zkv.core.protocol.messages import HelloAck, Refused, Reply, Welcome, read
from zkv.core.protocol.wire import Malformed
from zkv.core.shardmap import UP, ShardMap, shard_of
from zkv.core.transport.fragments import Fragments

FINAL: Final = {
    wire.EXPIRED: "the session expired on the server",
    wire.OVERTAKEN: "its answer is lost: an earlier try has come to it",
}
"""Statuses after which no retry can find out the result."""


class ClientCore:
    """The client's side of the protocol.

    `submit` starts a call, or `ask` if nothing else is under way (`alone`). The host repeats `step` until the call is
    done, or looks at `finished` after each step.
    `hedging`: ask a second replica where a read is late; `sticky`: always prefer the same replica of a shard. Both
    concern reads that any replica may answer.
    """

    routing_class = Routing
    sending_class = Sending

    def __init__(self, client: int, rng: random.Random, *, hedging: bool = False, sticky: bool = False) -> None:
        self.common = Common(client)
        self.contact = Contact(self.common)
        self.routing = self.routing_class(self.common, rng, sticky=sticky)
        self.ending = Ending(self.common, self.routing)
        self._fragments = Fragments()
        self.sending = self.sending_class(
            self.common, self.routing, self.contact, self._fragments, rng, hedging=hedging
        )
        self.calls: dict[Call, None] = {}
        """Calls that have not ended."""
        self.alone = Alone(self.common, self.routing, self.sending, self.calls)
        self.ask, self.answer = self.alone.ask, self.alone.answer
        self._next_wake_ms = 0.0
        self.gone = False
        """Whether the whole cluster is gone. The host then needs a new core, since a core works with one cluster
        only."""
        self._paused_ms = 0.0
        """Time since the turn before this one. What arrived in this time has not been read yet."""
        self._fresh: list[Call] = []
        """Calls that have not been routed."""
        self._deadline_ms = float("inf")
        """Lower bound of the calls' deadlines."""
        self._handlers: dict[int, Callable[[Address, wire.Header, bytes], None]] = {
            wire.REPLY: self._on_reply,
            wire.REFUSED: self._on_refused,
            wire.HELLO_ACK: self._on_hello_ack,
            wire.WELCOME: self._on_welcome,
            wire.MAP: self._on_map,
            wire.MAP_DELTA: self._on_map,
            wire.MAP_PULL: self._on_map_pull,
            wire.BEACON: self._on_beacon,
            wire.REST: self._on_beacon,
        }

    @property
    def client(self) -> int:
        """The client id."""
        return self.common.client

    @property
    def map(self) -> ShardMap:
        """The newest shard map that it knows."""
        return self.common.map

    @property
    def map_endpoint(self) -> str:
        """Where the manager publishes changes of the map."""
        return self.contact.map_endpoint

    @property
    def next_wake_ms(self) -> float:
        """When the host is to take the next turn, if nothing arrives before."""
        return self._next_wake_ms if self.alone.asked is None else self.alone.wake_ms

    @property
    def finished(self) -> list[Call]:
        """Calls that ended in the last step."""
        return self.common.finished

    @property
    def counts(self) -> Counter[str]:
        """What was sent: requests, operations, retries, hedges."""
        return self.common.counts

    @property
    def presence(self) -> Presence:
        """Names the peers that the host has to knock on."""
        return self.contact.presence

    # --- calls -----------------------------------------------------------------------------------------------------

    def submit(self, call: Call) -> Call:
        """Start a call; it leaves with the next `step`."""
        if self.alone.asked is not None:
            self._go_on()
        self.calls[call] = None
        if call.deadline_ms < self._deadline_ms:
            self._deadline_ms = call.deadline_ms
        primaries, op = self.routing.primaries, call.op
        plain = type(op) is int and op not in operations.REPLICA_READS and op not in self.common.gate.closed_ops
        if plain and call.count == 1 and primaries and call.shards is None:
            # Most calls: their operation is queued for the next request to its node, and needs no further routing.
            self.routing.add_loose(call, 0, shard_of(call.keys[0], len(primaries)))
        else:
            self._fresh.append(call)
        return call

    def _go_on(self) -> None:
        """The call of `ask` goes on by the general way."""
        for call in self.calls:
            self._deadline_ms = min(self._deadline_ms, call.deadline_ms)
        self.alone.go_on()

    def _route(self) -> None:
        """Route new calls, once there is a shard map."""
        if not self.map.version:
            return
        fresh, self._fresh = self._fresh, []
        self.routing.chooser.begin()
        gate = self.common.gate
        for call in fresh:
            why = None
            if gate.closed_ops and (feature := gate.missing(call)) and (why := gate.refusal(call, feature)) is None:
                self._fresh.append(call)
                self.common.must_tend = True
                continue
            # The call counts as open until it is routed: other threads may check at any moment whether it is done.
            if call.shards is not None and max(call.shards, default=0) >= len(self.map.shards):
                why = Failure(UNAVAILABLE, "there are no such shards in the cluster that is there now", unknown=False)
            if why is not None:
                call.failures = dict.fromkeys(range(call.count), why)
            else:
                self.routing.route(call)
            call.open -= 1
            if not call.open:
                self.finished.append(call)  # no operations, or no such shards

    def abandon(self, call: Call) -> None:
        """End a call whose caller gave up (an interrupt), and retry nothing of it."""
        if self.alone.asked is not None:
            self._go_on()
        if not call.done:
            self._fail(call, lambda shard, _, unknown: Failure(TIMED_OUT, "given up by the caller", unknown, shard))
        self.calls.pop(call, None)

    def give_up(self, kind: str, why: str) -> None:
        """End all calls, because waiting is useless."""
        if self.alone.asked is not None:
            self._go_on()
        for call in [call for call in self.calls if not call.done]:
            self._fail(call, lambda shard, _, unknown: Failure(kind, why, unknown, shard))
            self.calls.pop(call, None)
        self.contact.begin_anew()

    def _fail(self, call: Call, why: Callable[[int | None, Batch | None, bool], Failure]) -> None:
        """End the open operations of a call. `why` makes a failure of (shard, batch, whether it is in doubt)."""
        if call in self._fresh:
            self._fresh.remove(call)
            call.failures = dict.fromkeys(range(max(call.count, 1)), why(None, None, False))
            call.open = 0
            self.finished.append(call)
        else:
            self.ending.fail(call, why)

    def _expire_calls(self) -> None:
        self._deadline_ms = float("inf")
        for call in list(self.calls):
            if self.common.now_ms >= call.deadline_ms:
                self._fail(call, partial(self._expired, call))
                self.calls.pop(call, None)
            else:
                self._deadline_ms = min(self._deadline_ms, call.deadline_ms)

    def _expired(self, call: Call, shard: int | None, batch: Batch | None, unknown: bool) -> Failure:
        if shard is None:
            if self.map.version and (feature := self.common.gate.missing(call)):
                text = f"it has not confirmed in time that the cluster has the feature {feature!r}"
                return Failure(UNREACHABLE, text, unknown=False)
            greeted = self.contact.greeted_ms is not None
            return failure_outcome.unrouted(call, greeted=greeted, mapped=bool(self.map.version))
        link = self.common.links.get(self.routing.primaries[shard])
        silent = link is not None and link.pinged_ms is not None and self._paused_ms < ACCUSE_AFTER_MS
        absence = self.presence.absent.get(self.map.shards[shard].primary)
        return failure_outcome.expired(call, shard, batch, self.map, unknown=unknown, silent=silent, absence=absence)

    # --- a turn ----------------------------------------------------------------------------------------------------

    def step(self, frames: Iterable[tuple[Address, bytes]], now_ms: float) -> list[tuple[Address, bytes]]:
        """One turn: handle `frames` (source: MANAGER or a boot id), then timers; returns (destination, frame)."""
        if self.alone.asked is not None:
            self._go_on()
        common = self.common
        self._paused_ms, common.now_ms = now_ms - common.now_ms, now_ms
        common.finished = []
        # A client that wakes from a pause looks at its deadlines before anything else (SAFETY 24).
        if now_ms >= self._deadline_ms:
            self._expire_calls()
        for source, frame in frames:
            self._receive(source, frame)
        # Most turns only send new calls or take answers. The periodic tasks run when one is due, or after something
        # unusual.
        tends = common.must_tend or now_ms >= common.due_ms
        common.must_tend = False
        if tends:
            self.sending.tend()
        if self._fresh:
            self._route()
        self.sending.send()
        if tends or common.must_tend or not self.map.version:
            common.due_ms = self._tend()
        for call in common.finished:
            self.calls.pop(call, None)
        out, common.out = common.out, []
        deadline_ms = self._deadline_ms if self.calls else float("inf")
        self._next_wake_ms = max(now_ms + 1.0, min(common.due_ms, deadline_ms))
        return self._fragments.outgoing(out, now_ms)

    def _tend(self) -> float:
        """Ask peers that owe an answer, while there are open calls. Return when something is due next."""
        contact, ending, now_ms = self.contact, self.ending, self.common.now_ms
        due_ms = [self._fragments.next_wake_ms()]
        if self.calls:
            if not self.map.version or self._fresh:  # calls wait for the map, or for a feature
                contact.greet_manager()
                due_ms.append(contact.greet_manager_ms())
            if ending.hopeless:
                self.common.must_tend = True
                if now_ms >= contact.follower.pulls.next_ms(MANAGER) and ending.is_hopeless(self.calls):
                    contact.pull_map()  # hopeless operations fail with its answer, unless that map helps
                due_ms.append(max(contact.follower.pulls.next_ms(MANAGER), now_ms + PULL_MS))
        contact.accuse()
        if self.calls:
            if self.presence.owing:
                self._look_for_anybody()
            if any(link.pinged_ms is not None for link in self.common.links.values()):
                due_ms.append(contact.accuse_ms())
            due_ms.append(self.presence.next_wake_ms())
        return min(self.sending.next_ms(calling=bool(self.calls)), *due_ms)

    def _look_for_anybody(self) -> None:
        """End all calls at once if no peer is left that could answer them."""
        why = self.presence.absent.get(MANAGER)
        if why is not None and not self.map.version:
            self.give_up(DENIED if isinstance(why, Denial) else ABSENT, why)
        elif self.presence.denial is not None:
            self.give_up(DENIED, self.presence.denial)
        elif (why := self.contact.why_deserted()) is not None:
            self.gone = True
            denials = [one for one in self.presence.absent.values() if isinstance(one, Denial)]
            if denials:
                self.give_up(DENIED, denials[0])
            else:
                self.give_up(GONE, f"nobody of the cluster is there any more (its manager: {why})")
        self.presence.look(self.common.now_ms)

    def disconnected(self, peer: int) -> None:
        """The host calls this when the connection to a peer broke. Tries that are under way there are given up."""
        self.common.must_tend = True
        if self.contact.counts_on(peer):
            self.presence.broke(peer, self.common.now_ms)
        self._fragments.forget(peer)
        if peer in self.common.links:
            self.sending.give_up(peer)

    def knocked(self, peer: int, why: str | None) -> None:
        """The host calls this after it knocked on a peer. `why`: why the peer is gone; None: it may be there."""
        self.common.must_tend = True
        self.presence.knocked(peer, why)
        if isinstance(why, Denial) and peer != MANAGER:
            self.contact.pull_map()

    # --- frames ----------------------------------------------------------------------------------------------------

    def _receive(self, source: Address, frame: bytes) -> None:
        try:
            received = self._fragments.receive(source, frame, self.common.now_ms)
            if received is None:
                self.common.must_tend = True
                return
            header, frame = received
            if header.kind != wire.REPLY:
                self.common.must_tend = True
            if header.cluster != self.map.cluster and not self._is_news(source, header.cluster):
                return
            if isinstance(source, int):
                self.contact.heard(source)
            handler = self._handlers.get(header.kind)
            if handler is not None:
                handler(source, header, frame)
        except wire.UNPARSABLE:
            return  # a peer's error: the try it was meant for times out

    def _is_news(self, source: Address, cluster: int) -> bool:
        """Whether to handle a frame of another cluster than ours. Until there is a map the manager says which cluster
        is ours. After that, the frame shows that a process of another cluster has taken the place of our peer."""
        if not self.map.version:
            if source == MANAGER:
                self.common.map = ShardMap.empty(cluster)
            return source == MANAGER
        if isinstance(source, int):
            self.contact.met_stranger(source)
        return False

    def _on_reply(self, source: Address, header: wire.Header, frame: bytes) -> None:
        request, _, node_ms, statuses, versions, values = read(Reply, frame)
        common = self.common
        link = common.links.get(header.sender)
        current = link.asked(request) if link else None
        if link is None or current is None:
            return
        if len(versions) != len(current.indices):
            raise Malformed("a reply of another length than its request")  # the try stays open, and in doubt
        was_given_up = request in link.late
        link.answered(request)
        if current.large:
            link.worked = current.sent_ms, common.now_ms
        batch = current.batch
        if statuses is not None and wire.LATE in statuses:
            link.doubt_clock(common.now_ms)
        link.hear_clock(current.sent_ms, node_ms, common.now_ms)
        latency_ms = common.now_ms - current.sent_ms
        if latency_ms < link.round_trip.least_ms:
            link.round_trip.heard(latency_ms)
        if batch.spread:
            link.hear_latency(latency_ms)
            self.routing.chooser.heard(latency_ms)
        if was_given_up and type(batch.op) is bytes:
            pass  # taking a part of it, and retrying the rest, would break the order of operations on one key
        elif statuses is None and type(current.indices) is range and batch.left is None:
            batch.take_all(versions, values, header.sender, common.finished)
        elif not batch.over:
            common.must_tend = True
            self._merge(current, header.sender, statuses or bytes(len(versions)), versions, values)
        if batch.over:
            self.routing.close(batch)
        if header.map_version > self.map.version:
            self.contact.pull_map(source)

    def _merge(
        self, current: Try, sender: int, statuses: bytes, versions: Sequence[int], values: Sequence[Any] | None
    ) -> None:
        """Take an answer that is not simply "all done"."""
        batch = current.batch
        batch.thin = wire.THIN in statuses
        again = batch.merge(current, sender, statuses, versions, values, self.finished)
        for status, text in FINAL.items():
            if status in statuses:
                for place, index in enumerate(current.indices):
                    if statuses[place] == status and index in (batch.left or ()):
                        unknown = batch.op_at(index) in operations.WRITES
                        self.ending.forget(TIMED_OUT, text, batch, index, unknown=unknown)
        link = self.common.links[sender]
        if wire.FAR in statuses and link.offset_ms is not None and current.offset_ms <= link.offset_ms:
            # The estimate of its clock was right, so the call's timeout is too long.
            self.ending.refuse(batch, again, "its timeout is longer than this cluster allows (timeout_limit_ms)")
        again = [index for index in again if batch.left is None or index in batch.left]
        if again and current.op in operations.REPLICA_READS:
            self.routing.retry(batch, again)  # ask the primary at once: for replica reads this is normal, and no retry
        elif again and wire.BUSY in statuses:
            self.sending.again(batch, again, versions[statuses.index(wire.BUSY)], goes_on=wire.OK in statuses)
        elif again:
            self.sending.again(batch, again)

    def _on_refused(self, source: Address, header: wire.Header, frame: bytes) -> None:
        request, code, text = read(Refused, frame)
        links = self.common.links
        link = links.get(header.sender) or (links.get(source) if isinstance(source, int) else None)
        if code == wire.WRONG_BOOT and isinstance(source, int):
            # Another process answers on that port, so it has not executed this try, which was meant for the former one.
            self.contact.pull_map()
            self.sending.lose(source, BACKOFF_MAX_MS)
        elif code == wire.UNSUPPORTED:
            self.give_up(UNSUPPORTED, text)
        elif code == wire.NO_STATE and source == MANAGER and not self.map.version:
            self.give_up(ABSENT, text)
        elif (
            code in (wire.BAD_REQUEST, wire.FORBIDDEN) and link is not None and (one := link.asked(request)) is not None
        ):
            link.answered(request)
            self.ending.refuse(one.batch, one.still_open(), text, DENIED if code == wire.FORBIDDEN else REFUSED)

    def _on_hello_ack(self, source: Address, header: wire.Header, frame: bytes) -> None:
        sent_ms, node_ms, _ = read(HelloAck, frame)
        if source == MANAGER and not self.map.version:
            self.common.map = ShardMap.empty()
            self.give_up(ABSENT, "a node of a cluster listens there, not its manager")
            return
        link = self.common.links.get(header.sender)
        if link is not None:
            link.hear_clock(wire.real(sent_ms), node_ms, self.common.now_ms)
            link.round_trip.heard(min(self.common.now_ms - sent_ms, CONTACT_MAX_MS))

    # --- the map ---------------------------------------------------------------------------------------------------

    def _on_welcome(self, source: Address, header: wire.Header, frame: bytes) -> None:
        if source == MANAGER:
            welcome = read(Welcome, frame)
            self.contact.welcomed(welcome.map_endpoint)
            if header.map_version:
                self.common.gate.learn(features.enabled_in(welcome.settings), self.common.now_ms)

    def _on_beacon(self, source: Address, header: wire.Header, frame: bytes) -> None:
        if header.map_version > self.map.version:
            self.contact.pull_map()

    def _on_map_pull(self, source: Address, header: wire.Header, frame: bytes) -> None:
        """A peer that has seen our newer map asks for it (SAFETY 4)."""
        for kind, body in self.contact.follower.answers(header, self.map):
            self.common.send_packed(source, kind, body)

    def _on_map(self, source: Address, header: wire.Header, frame: bytes) -> None:
        news = self.contact.follower.news(source, header, frame, self.map, self.common.now_ms)
        if news is not None and self._install(news.map):
            self.contact.follower.learned(news)
        if source == MANAGER and header.kind == wire.MAP:
            self.ending.fail_hopeless(self.calls)

    def _install(self, new: ShardMap) -> bool:
        """Use `new` if it is newer. Return whether it is."""
        old = self.map
        if new.version <= old.version or (old.cluster and new.cluster != old.cluster):
            return False
        if not new.shards or (old.shards and len(new.shards) != len(old.shards)):
            raise Malformed("a map with another number of shards than the cluster has")
        self.common.map = new
        self.ending.hopeless = failure_outcome.hopeless_shards(new)
        self.routing.follow_map()
        self.sending.follow_map()
        if self.presence.owing:
            self.presence.keep_only({MANAGER, *(boot for boot, one in new.members.items() if one.state == UP)})
        self.ending.fail_hopeless(self.calls)
        return True
