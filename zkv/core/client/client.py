"""The client's state machine: it accepts calls and frames, and returns frames to send. It does no I/O.

`routing` queues a call's operations for their nodes, and `sending` sends them and retries those that fail. This module
runs the step and handles replies. `unanswered` fails operations that get no result and reports whether they may have
been executed (SAFETY 25). `liveness` determines which peers are still running.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from zkv.core import features, operations
from zkv.core.client import failure_outcome
from zkv.core.client.calls import (
    ABSENT,
    DENIED,
    GONE,
    REFUSED,
    TIMED_OUT,
    UNAVAILABLE,
    UNREACHABLE,
    UNSUPPORTED,
    Batch,
    BatchAttempt,
    Call,
    Failure,
)
from zkv.core.client.fast_path import FastPath
from zkv.core.client.feature_gate import FeatureGate
from zkv.core.client.liveness import CONTACT_MAX_MS, PULL_MS, REPORT_AFTER_MS, Liveness
from zkv.core.client.pending_peers import Denial, PendingPeers
from zkv.core.client.routing import Releases, Router
from zkv.core.client.sending import Sender
from zkv.core.client.state import ClientState
from zkv.core.client.turns import Turns
from zkv.core.client.unanswered import Unanswered
from zkv.core.client.waits.waits import Waits
from zkv.core.keys import is_tuple
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, Address, DirectPeer
from zkv.core.protocol.messages import HelloAck, Refused, Reply, Welcome, read, released_watermark
from zkv.core.protocol.wire import Malformed
from zkv.core.shardmap import UP, ShardMap, shard_of
from zkv.core.transport.direct import DIRECT_PAUSE_MS
from zkv.core.transport.fragments import Fragments
from zkv.core.transport.retry_policy import BACKOFF_MAX_MS

RESULT_LOST: Final = {
    wire.EXPIRED: "the session expired on the server",
    wire.OVERTAKEN: "the result is lost: an earlier attempt already executed the operation",
}
"""Statuses after which no retry can determine the result, with their error messages."""


class ClientCore:
    """The client's side of the protocol.

    `submit` starts a call. `send_fast` is a shortcut that can be used if nothing else is in flight (see `fast_path`).
    `turns` starts the single operations of many coroutines as one call. The runtime calls `step` until the call is
    done, or reads `finished` after each step.

    Two options affect reads that any replica may serve: `hedging` sends a slow read to a second replica, and `sticky`
    always prefers the same replica of a shard.
    """

    router_class = Router
    sender_class = Sender

    def __init__(self, client: int, rng: random.Random, *, hedging: bool = False, sticky: bool = False) -> None:
        """`client` is the client id. `rng` is used to choose replicas and to jitter retries."""
        self.state = ClientState(client)
        self.liveness = Liveness(self.state)
        self.router = self.router_class(self.state, rng, sticky=sticky)
        self.unanswered = Unanswered(self.state, self.router)
        self.releases = Releases(self.state, self.router)
        self._fragments = Fragments()
        self.sender = self.sender_class(self.state, self.router, self.liveness, self._fragments, rng, hedging=hedging)
        self.calls: dict[Call, None] = {}
        """The unfinished calls, as an ordered set."""
        self.fast_path = FastPath(self.state, self.router, self.sender, self.calls)
        self.send_fast, self.receive_fast = self.fast_path.send_call, self.fast_path.receive_call
        self.turns = Turns(self.state, self.router, self.calls, self._admit, self.submit)
        self.waits = Waits(self.state, self.submit, self.abandon)
        self._next_wake_ms = 0.0
        self.gone = False
        """Whether the whole cluster is gone. A core is tied to one cluster, so the runtime then needs a new one."""
        self._has_received_map = False
        self._paused_ms = 0.0
        """Time since the previous step. Frames that arrived during it have not been read yet."""
        self._unrouted: list[Call] = []
        """Calls that have not been routed yet."""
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
        return self.state.client

    @property
    def map(self) -> ShardMap:
        """The newest known shard map."""
        return self.state.map

    @property
    def map_endpoint(self) -> str:
        """The endpoint at which the manager publishes map changes."""
        return self.liveness.map_endpoint

    @property
    def next_wake_ms(self) -> float:
        """The time at which the runtime must call `step`, unless a frame arrives earlier."""
        return self._next_wake_ms if self.fast_path.in_flight is None else self.fast_path.wake_ms

    @property
    def finished(self) -> list[Call]:
        """The calls that finished in the last step."""
        return self.state.finished

    @property
    def calls_of_users(self) -> list[Call]:
        """The unfinished calls that the runtime has submitted, which the polls of `waits` are not."""
        return [*(call for call in self.calls if call.op != operations.POLL), *self.waits.calls]

    @property
    def counts(self) -> Counter[str]:
        """Counters of requests, operations, retries and hedged reads."""
        counts = self.state.counts.copy()  # in one operation, because another thread may be adding a counter
        return counts + Counter(requests=self.fast_path.completed, operations=self.fast_path.completed)

    @property
    def pending_peers(self) -> PendingPeers:
        """The peers that owe a reply, including those that the runtime must probe."""
        return self.liveness.pending_peers

    # --- calls -----------------------------------------------------------------------------------------------------

    def submit(self, call: Call) -> Call:
        """Start a call. Its requests are sent by the next `step`."""
        if call.ack == wire.SHARED_WAIT:
            self.waits.add(call)
            return call
        self._admit(call)
        primaries, op, gate = self.router.primaries, call.op, self.state.gate
        plain = type(op) is int and op not in operations.REPLICA_READS and op not in gate.closed_ops
        if (
            plain
            and call.count == 1
            and primaries
            and call.shards is None
            and not (gate.holds_tuples and is_tuple(call.keys[0]))
        ):
            # The common case: queue the operation for the next request to its node, without further routing.
            self.router.queue_small_op(call, 0, shard_of(call.keys[0], len(primaries)))
        else:
            self._unrouted.append(call)
        return call

    def _admit(self, call: Call) -> None:
        """Add a call to the unfinished calls."""
        if self.fast_path.in_flight is not None:
            self._leave_fast_path()
        self.calls[call] = None
        if call.deadline_ms < self._deadline_ms:
            self._deadline_ms = call.deadline_ms

    def _leave_fast_path(self) -> None:
        """Move the call that is on the fast path to the general path."""
        for call in self.calls:
            self._deadline_ms = min(self._deadline_ms, call.deadline_ms)
        self.fast_path.hand_over()

    def release_results(self, *, is_final: bool) -> list[tuple[int, bytes]]:
        """Return the (node, frame) pairs that release the results of all finished writes.

        With `is_final`, unfinished writes are released too, and the core must not be stepped again.
        """
        if is_final:
            return self.releases.release_all(self.router.next_number)
        if self.fast_path.in_flight is not None:
            self._leave_fast_path()
        return self.releases.release_all(self.router.watermark)

    def _route(self) -> None:
        """Route new calls, once there is a shard map."""
        if not self.map.version:
            return
        unrouted, self._unrouted = self._unrouted, []
        self.router.selector.reset_loads()
        gate = self.state.gate
        for call in unrouted:
            failure = None
            if (
                (gate.closed_ops or gate.holds_tuples)
                and (feature := gate.missing(call))
                and (failure := gate.refusal(call, feature)) is None
            ):
                self._unrouted.append(call)
                self.state.tick_due = True
                continue
            # The call stays pending until it is routed, because other threads can check `done` at any time.
            if call.shards is not None and max(call.shards, default=0) >= len(self.map.shards):
                failure = Failure(UNAVAILABLE, "the cluster was replaced and does not have these shards", unknown=False)
            if failure is not None:
                call.failures = dict.fromkeys(range(call.count), failure)
            else:
                self.router.route(call)
            call.pending -= 1
            if not call.pending:
                self.finished.append(call)  # it has no operations, or it failed above

    def abandon(self, call: Call) -> None:
        """Fail a call whose caller was interrupted, and retry none of its operations."""
        if self.fast_path.in_flight is not None:
            self._leave_fast_path()
        if call in self.waits.calls:
            self.waits.fail([call], Failure(TIMED_OUT, "abandoned by the caller", unknown=False))
        elif not call.done:
            self._fail(call, lambda shard, _, unknown: Failure(TIMED_OUT, "abandoned by the caller", unknown, shard))
        self.calls.pop(call, None)

    def fail_all(self, kind: str, reason: str) -> None:
        """Fail all calls, because no reply can be expected."""
        if self.fast_path.in_flight is not None:
            self._leave_fast_path()
        self.turns.split_expiring(float("inf"))
        for call in [call for call in self.calls if not call.done]:
            self._fail(call, lambda shard, _, unknown: Failure(kind, reason, unknown, shard))
            self.calls.pop(call, None)
        if self.waits.is_active:
            self.waits.fail(self.waits.calls, Failure(kind, reason, unknown=False))
            self._hide_polls()
        self.liveness.reset()

    def _hide_polls(self) -> None:
        self.state.finished[:] = [call for call in self.state.finished if call.op != operations.POLL]

    def inherit(self, other: ClientCore) -> None:
        """Start with the map and the features that another core has, so that this one works without the manager."""
        self.state.gate.learn(other.state.gate.enabled, self.state.now_ms, undecided=True)
        self.liveness.map_endpoint = other.map_endpoint
        self._install(other.map)

    def _fail(self, call: Call, make_failure: Callable[[int | None, Batch | None, bool], Failure]) -> None:
        """Fail the unfinished operations of a call with `make_failure(shard, batch, unknown)`.

        `unknown` is true if the operation may have been executed. `shard` and `batch` are None for an unrouted call.
        """
        if call in self._unrouted:
            self._unrouted.remove(call)
            call.failures = dict.fromkeys(range(max(call.count, 1)), make_failure(None, None, False))
            call.pending = 0
            self.finished.append(call)
        else:
            self.unanswered.fail(call, make_failure)
            if self._fragments.is_sending:
                self.sender.withdraw_large_writes(call)

    def _expire_calls(self) -> None:
        self._deadline_ms = float("inf")
        self.turns.split_expiring(self.state.now_ms)
        for call in list(self.calls):
            if self.state.now_ms >= call.deadline_ms:
                self._fail(call, partial(self._expiry_failure, call))
                self.calls.pop(call, None)
            else:
                self._deadline_ms = min(self._deadline_ms, call.deadline_ms)

    def _expiry_failure(self, call: Call, shard: int | None, batch: Batch | None, unknown: bool) -> Failure:
        if shard is None:
            if self.map.version and (feature := self.state.gate.missing(call)):
                text = f"it did not confirm in time that the cluster has the feature {feature!r}"
                return Failure(UNREACHABLE, text, unknown=False)
            welcomed = self.liveness.welcomed_ms is not None
            return failure_outcome.unrouted(call, welcomed=welcomed, mapped=bool(self.map.version))
        link = self.state.links.get(self.router.primaries[shard])
        silent = link is not None and link.pinged_ms is not None and self._paused_ms < REPORT_AFTER_MS
        absence = self.pending_peers.absent.get(self.map.shards[shard].primary)
        return failure_outcome.expired(call, shard, batch, self.map, unknown=unknown, silent=silent, absence=absence)

    # --- the step -----------------------------------------------------------------------------------------------------

    def step(self, frames: Iterable[tuple[Address, bytes]], now_ms: float) -> list[tuple[Address, bytes]]:
        """Handle `frames`, then timers, and return the (destination, frame) pairs to send.

        The source of each frame is MANAGER or a boot id.
        """
        if self.fast_path.in_flight is not None:
            self._leave_fast_path()
        state = self.state
        self._paused_ms, state.now_ms = now_ms - state.now_ms, now_ms
        state.finished = []
        # A client that resumes after a pause must check its deadlines before anything else (SAFETY 24).
        if now_ms >= self._deadline_ms:
            self._expire_calls()
        for source, frame in frames:
            self._receive(source, frame)
        if self._has_received_map:  # only now, because a client that was idle reads outdated maps first
            self._has_received_map = False
            self.unanswered.fail_unavailable(self.calls)
        # Most steps only send new calls or handle replies. Periodic tasks run only when one is due, or after an unusual
        # event.
        should_tick = state.tick_due or now_ms >= state.due_ms
        state.tick_due = False
        if should_tick:
            self.sender.tick()
        if has_waits := self.waits.is_active:
            self.waits.step()
        if self._unrouted:
            self._route()
        if self.releases.due:
            self.releases.send_due()
        has_more = self.sender.send(len(self.calls) + self.turns.count)
        if should_tick or state.tick_due or not self.map.version:
            state.due_ms = self._tick()
        if self.turns.running:
            self.turns.settle()
        for call in state.finished:
            self.calls.pop(call, None)
        out, state.out = state.out, []
        deadline_ms = self._deadline_ms if self.calls else float("inf")
        if has_waits:
            self._hide_polls()
            deadline_ms = min(deadline_ms, self.waits.next_ms())
        self._next_wake_ms = now_ms if has_more else max(now_ms + 1.0, min(state.due_ms, deadline_ms))
        return self._fragments.outgoing(out, now_ms)

    def _tick(self) -> float:
        """Check on peers that owe a reply while calls are pending. Return the time at which the next task is due."""
        liveness, unanswered, now_ms = self.liveness, self.unanswered, self.state.now_ms
        due_ms = [self._fragments.next_wake_ms()]
        if self.calls:
            if not self.map.version or self._unrouted:  # calls are waiting for the map or for a feature
                liveness.ping_manager()
                due_ms.append(liveness.next_manager_ping_ms())
            if unanswered.unavailable:
                self.state.tick_due = True
                if now_ms >= liveness.follower.pulls.next_ms(MANAGER) and unanswered.needs_unavailable_shard(
                    self.calls
                ):
                    liveness.pull_map()  # if the reply still shows the shards unavailable, the operations fail
                due_ms.append(max(liveness.follower.pulls.next_ms(MANAGER), now_ms + PULL_MS))
        liveness.report_silent_nodes()
        if self.calls:
            if self.pending_peers.awaited:
                self._fail_if_cluster_gone()
            if any(link.pinged_ms is not None for link in self.state.links.values()):
                due_ms.append(liveness.next_report_ms())
            due_ms.append(self.pending_peers.next_wake_ms())
        return min(self.sender.next_ms(has_calls=bool(self.calls)), *due_ms)

    def _fail_if_cluster_gone(self) -> None:
        """Fail all calls immediately if no peer is left that could serve them."""
        reason = self.pending_peers.absent.get(MANAGER)
        if reason is not None and not self.map.version:
            self.fail_all(DENIED if isinstance(reason, Denial) else ABSENT, reason)
        elif self.pending_peers.denial is not None:
            self.fail_all(DENIED, self.pending_peers.denial)
        elif (reason := self.liveness.cluster_gone_reason()) is not None:
            self.gone = True
            denials = [since_ms for since_ms in self.pending_peers.absent.values() if isinstance(since_ms, Denial)]
            if denials:
                self.fail_all(DENIED, denials[0])
            else:
                self.fail_all(GONE, f"no process of the cluster is reachable (manager: {reason})")
        self.pending_peers.queue_due_probes(self.state.now_ms)

    def disconnected(self, peer: int) -> None:
        """Abandon the attempts in flight to `peer`. The runtime calls this when the connection breaks."""
        self.state.tick_due = True
        if self.liveness.is_relevant(peer):
            self.pending_peers.on_disconnect(peer, self.state.now_ms)
        self._fragments.forget(peer)
        if peer in self.state.links:
            self.sender.abandon_attempts(peer)

    def on_direct_changed(self, peer: int, is_up: bool) -> None:
        """Record that the direct connection to a node has become usable, or has been closed. Call `step` next."""
        if is_up:
            self.state.direct[peer] = DirectPeer(peer)
        else:
            self.state.direct.pop(peer, None)

    def on_probe_result(self, peer: int, reason: str | None) -> None:
        """Record the runtime's probe of a peer. `reason` says why the peer is gone, or is None if it may be running."""
        self.state.tick_due = True
        self.pending_peers.on_probe_result(peer, reason)
        if isinstance(reason, Denial) and peer != MANAGER:
            self.liveness.pull_map()

    # --- frames ----------------------------------------------------------------------------------------------------

    def _receive(self, source: Address, frame: bytes) -> None:
        try:
            received = self._fragments.receive(source, frame, self.state.now_ms)
            if received is None:
                self.state.tick_due = True
                return
            header, frame = received
            if header.kind != wire.REPLY:
                self.state.tick_due = True
            if header.cluster != self.map.cluster and not self._accept_other_cluster(source, header.cluster):
                return
            if isinstance(source, int):
                self.liveness.on_frame(source)
            handler = self._handlers.get(header.kind)
            if handler is not None:
                handler(source, header, frame)
        except wire.UNPARSABLE:
            return  # the peer's error; the attempt that the frame was meant for times out

    def _accept_other_cluster(self, source: Address, cluster: int) -> bool:
        """Return whether to handle a frame whose cluster id differs from ours.

        Until there is a map, the manager determines our cluster id. After that, such a frame shows that a process of
        another cluster has replaced our peer.
        """
        if not self.map.version:
            if source == MANAGER:
                if self.map.cluster:
                    self.state.gate = FeatureGate()  # it has learned the features of the other cluster
                self.state.map = ShardMap.empty(cluster)
            return source == MANAGER
        if isinstance(source, int):
            self.liveness.on_foreign_cluster(source)
        return False

    def _on_reply(self, source: Address, header: wire.Header, frame: bytes) -> None:
        request, _, node_ms, statuses, versions, values = read(Reply, frame)
        state = self.state
        link = state.links.get(header.sender)
        attempt = link.attempt_for(request) if link else None
        if link is None or attempt is None:
            return
        if len(versions) != len(attempt.indices):
            raise Malformed("the reply and its request differ in length")  # the attempt stays in flight and in doubt
        was_timed_out = request in link.late
        link.remove_attempt(request)
        if attempt.large:
            link.last_large = attempt.sent_ms, state.now_ms
        batch = attempt.batch
        if batch.number and values is not None:
            self.releases.on_results(header.sender, batch.number, len(frame))
        if statuses is not None and wire.LATE in statuses:
            link.assume_max_drift(state.now_ms)
        link.record_clock(attempt.sent_ms, node_ms, state.now_ms)
        latency_ms = state.now_ms - attempt.sent_ms
        if latency_ms < link.round_trip.estimate_ms:
            link.round_trip.record(latency_ms)
        if batch.any_replica:
            link.record_latency(latency_ms)
            self.router.selector.record_latency(latency_ms)
        if was_timed_out and type(batch.op) is bytes:
            # Ignore a late reply to a batch of mixed operations. Accepting some of its results and retrying the rest
            # would reorder operations on the same key.
            pass
        elif statuses is None and type(attempt.indices) is range and batch.remaining is None:
            batch.complete_all(versions, values, header.sender, state.finished)
        elif not batch.done:
            state.tick_due = True
            self._merge(attempt, header.sender, statuses or bytes(len(versions)), versions, values)
        if batch.done:
            self.router.close(batch)
        if header.map_version > self.map.version:
            self.liveness.pull_map(source)

    def _merge(
        self, attempt: BatchAttempt, sender: int, statuses: bytes, versions: Sequence[int], values: Sequence[Any] | None
    ) -> None:
        """Handle a reply that covers only part of a batch, or in which some operation did not succeed."""
        batch = attempt.batch
        batch.under_replicated = wire.THIN in statuses
        if wire.LATE not in statuses:  # the last attempt before the deadline says nothing about the cause
            batch.busy_cause = failure_outcome.busy_cause(statuses, values)
        to_retry = batch.merge(attempt, sender, statuses, versions, values, self.finished)
        for status, text in RESULT_LOST.items():
            if status in statuses:
                for position, index in enumerate(attempt.indices):
                    if statuses[position] == status and index in (batch.remaining or ()):
                        unknown = batch.op_at(index) in operations.WRITES
                        self.unanswered.fail_result_lost(TIMED_OUT, text, batch, index, unknown=unknown)
        link = self.state.links[sender]
        if wire.FAR in statuses and link.had_right_clock(attempt, self.state.now_ms):
            # The estimate of the node's clock was correct, so the call's timeout is too long.
            self.unanswered.refuse(batch, to_retry, "the timeout exceeds the cluster's limit (timeout_limit_ms)")
        to_retry = [index for index in to_retry if batch.remaining is None or index in batch.remaining]
        if to_retry and attempt.op in operations.REPLICA_READS:
            self.router.retry(batch, to_retry)  # go to the primary at once; for replica reads this is not a retry
        elif to_retry and wire.BUSY in statuses:
            made_progress = wire.OK in statuses or batch.busy_cause == wire.KEY_LOCKED
            self.sender.schedule_retry(
                batch, to_retry, versions[statuses.index(wire.BUSY)], made_progress=made_progress
            )
        elif to_retry:
            self.sender.schedule_retry(batch, to_retry)

    def _on_refused(self, source: Address, header: wire.Header, frame: bytes) -> None:
        request, code, text = read(Refused, frame)
        links = self.state.links
        link = links.get(header.sender) or (links.get(source) if isinstance(source, int) else None)
        if code == wire.WRONG_BOOT and isinstance(source, int):
            # Another process replied on that port. It did not execute this attempt, which was meant for its
            # predecessor.
            self.liveness.pull_map()
            self.sender.drop_link(source, BACKOFF_MAX_MS)
        elif code == wire.TOO_LONG and link is not None:
            link.direct_after_ms = self.state.now_ms + DIRECT_PAUSE_MS
            if request == link.last_request:
                self.sender.repeat_direct(header.sender, link)
        elif code == wire.UNSUPPORTED:
            self.fail_all(UNSUPPORTED, text)
        elif code == wire.NO_STATE and source == MANAGER and not self.map.version:
            self.fail_all(ABSENT, text)
        elif (
            code in (wire.BAD_REQUEST, wire.FORBIDDEN)
            and link is not None
            and (attempt := link.attempt_for(request)) is not None
        ):
            link.remove_attempt(request)
            self.unanswered.refuse(
                attempt.batch, attempt.still_open(), text, DENIED if code == wire.FORBIDDEN else REFUSED
            )

    def _on_hello_ack(self, source: Address, header: wire.Header, frame: bytes) -> None:
        sent_ms, node_ms, _ = read(HelloAck, frame)
        if released_watermark(sent_ms) is not None:
            self.releases.on_frame(source, frame)
            return
        if source == MANAGER and not self.map.version:
            self.state.map = ShardMap.empty()
            self.fail_all(ABSENT, "the endpoint belongs to a node, not to a manager")
            return
        link = self.state.links.get(header.sender)
        if link is not None:
            link.record_clock(wire.real(sent_ms), node_ms, self.state.now_ms)
            link.round_trip.record(min(self.state.now_ms - sent_ms, CONTACT_MAX_MS))

    # --- the map ---------------------------------------------------------------------------------------------------

    def _on_welcome(self, source: Address, header: wire.Header, frame: bytes) -> None:
        if source == MANAGER:
            welcome = read(Welcome, frame)
            self.liveness.on_welcome(welcome.map_endpoint)
            if header.map_version:
                undecided = features.UNDECIDED in welcome.settings
                self.state.gate.learn(features.enabled_in(welcome.settings), self.state.now_ms, undecided=undecided)

    def _on_beacon(self, source: Address, header: wire.Header, frame: bytes) -> None:
        if header.map_version > self.map.version:
            self.liveness.pull_map()

    def _on_map_pull(self, source: Address, header: wire.Header, frame: bytes) -> None:
        """Send the map to a peer that has seen that ours is newer (SAFETY 4)."""
        for kind, body in self.liveness.follower.replies_to_pull(header, self.map):
            self.state.send_packed(source, kind, body)

    def _on_map(self, source: Address, header: wire.Header, frame: bytes) -> None:
        update = self.liveness.follower.read_update(source, header, frame, self.map, self.state.now_ms)
        if update is not None and self._install(update.map):
            self.liveness.follower.on_installed(update)
        if source == MANAGER and header.kind == wire.MAP:
            self._has_received_map = True

    def _install(self, new: ShardMap) -> bool:
        """Install `new` if it is newer than the current map, and return whether it was."""
        old = self.map
        if new.version <= old.version or (old.cluster and new.cluster != old.cluster):
            return False
        if not new.shards or (old.shards and len(new.shards) != len(old.shards)):
            raise Malformed("the map has a different number of shards than the cluster")
        self.state.map = new
        self.unanswered.unavailable = failure_outcome.unavailable_shards(new)
        self.router.follow_map()
        self.sender.follow_map()
        self.waits.follow_map(old)
        if self.pending_peers.awaited:
            self.pending_peers.keep_only(
                {MANAGER, *(boot for boot, member in new.members.items() if member.state == UP)}
            )
        self._has_received_map = True
        return True
