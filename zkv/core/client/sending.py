"""Sends requests to nodes, limits how many are under way, and retries what fails.

A *try* carries a batch, or the open part of it, to one node. Operations that it leaves open (refused, timed out, node
gone) are tried again under the same identity, at the primary of that moment. Parts of one batch may go to several
primaries, and their answers are merged by index. A try that was sent and not definitely refused leaves its operations
in *doubt* (SAFETY 25).

Every try names its deadline by the clock of its node, which the client learns from HELLO (SAFETY 26). The node drops
late work, so that nothing of this client is executed after it has given up.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final

from zkv.core import operations
from zkv.core.client.batches import Batch, Kind, Try, picker
from zkv.core.client.failure_outcome import state_of
from zkv.core.client.links import Link
from zkv.core.client.liveness import HELLO_MS, Contact
from zkv.core.client.retry_policy import RetryBudget, pause_ms
from zkv.core.client.routing import Routing
from zkv.core.client.state import Common
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import Request, packed
from zkv.core.shardmap import DEAD, UP
from zkv.core.transport.fragments import Fragments

WINDOW: Final = 8
"""Most tries under way to one node; further batches wait here."""
SHARED_WINDOW: Final = 1
"""Most tries of one kind under way to one node with operations of small calls. Meanwhile the next ones gather."""
HOLD_MS: Final = 10.0
"""Operations gather no longer than this: what delays one try need not delay the next."""
TRY_MS: Final = 500.0
"""Timeout of a try, besides a round trip. Then the manager is asked for a newer map, and the rest is sent again. The
timeout doubles with each try."""
REPLICA_TRY_MS: Final = 150.0
"""Timeout at a replica other than the primary, which can always be asked instead."""
TRY_MAX_MS: Final = 2000.0
"""Longest timeout of a small try, and the first of a large one, which waits for those of other clients. The latter
doubles with each try: retries slow down a busy node further."""
MIB_MS: Final = 100.0
"""Additional timeout for each MiB of a request."""


class Sending:
    """All tries of one client. `hedging`: ask a second replica where a read is late."""

    def __init__(
        self,
        common: Common,
        routing: Routing,
        contact: Contact,
        fragments: Fragments,
        rng: random.Random,
        *,
        hedging: bool,
    ) -> None:
        self.common = common
        self.routing = routing
        self.contact = contact
        self._fragments = fragments
        self._rng = rng
        self._hedging = hedging
        self._requests = 0
        self._waiting: list[tuple[float, Batch, Sequence[int], bool]] = []
        """Operations to be tried again: (when, batch, indices, whether they were never sent)."""
        self._budget = RetryBudget()

    # --- what leaves -----------------------------------------------------------------------------------------------

    def send(self) -> None:
        """Send to every node what may be sent now."""
        for boot, link in self.common.links.items():
            if link.loose or link.queue or link.pinged_ms is not None:
                self._send_to(boot, link)

    def _send_to(self, boot: int, link: Link) -> None:
        """Send what the window allows, or only a greeting if the link is broken."""
        common = self.common
        if state_of(common.map, boot) == DEAD:
            common.must_tend = True
            self.contact.pull_map()  # nobody takes its place yet; the news of it may have been missed
            return
        if link.broken:
            common.must_tend = True
            if common.now_ms - link.hello_ms >= HELLO_MS:
                if link.pinged_ms is not None and common.now_ms >= self.contact.silent_ms(link, HELLO_MS):
                    self.contact.pull_map()  # it does not answer: perhaps it is no longer there
                self.contact.ping(boot, link)
            return
        # Small calls first: large ones would keep the window full.
        for kind in list(link.loose):
            if self._may_share(link, kind) and (one := self.routing.gather(link, kind)) is not None:
                self._send_try(boot, link, one)
        while link.queue and (link.queue[0].op == operations.WATCH or self._occupied(link) < WINDOW):
            self._send_try(boot, link, link.queue.pop(0))
        if link.loose:
            common.must_tend = True  # they wait for the tries under way, up to `HOLD_MS`

    def _occupied(self, link: Link) -> int:
        """Return how many tries keep a node busy. Watches do not."""
        return len(link.tries) - sum(one.op == operations.WATCH for one in link.tries.values())

    def _may_share(self, link: Link, kind: Kind) -> bool:
        """Whether queued operations of `kind` may be sent now."""
        if not link.tries:
            return True
        under_way = [one.sent_ms for one in link.tries.values() if one.kind == kind]
        if len(under_way) < SHARED_WINDOW:
            return True
        return len(under_way) < WINDOW and self.common.now_ms - under_way[-1] >= HOLD_MS

    def new_number(self) -> int:
        """The number of the next request."""
        self._requests += 1
        return self._requests

    def enter(self, link: Link, request: int, one: Try, sent_ms: float) -> None:
        """Note that a try is under way."""
        common = self.common
        assert link.offset_ms is not None
        one.sent_ms, one.offset_ms = sent_ms, link.offset_ms
        patience_ms = REPLICA_TRY_MS if one.op in operations.REPLICA_READS else TRY_MS
        patience_ms = min(patience_ms * 2 ** min(one.attempt - 1, 8), TRY_MAX_MS)
        one.timeout_ms = patience_ms + link.round_trip.bound_ms
        common.due_ms = min(common.due_ms, sent_ms + one.timeout_ms)
        link.tries[request] = one
        common.counts["requests"] += 1
        common.counts["operations"] += len(one.indices)
        if one.attempt == 1:
            self._budget.first_try()
            if one.batch.spread:
                self.routing.chooser.asked(len(one.indices))

    def _send_try(self, boot: int, link: Link, one: Try) -> None:
        common, batch = self.common, one.batch
        if batch.over:
            return
        if batch.left is not None and not batch.left.issuperset(one.indices):
            # Some ended while this try was queued. They may have been reported as not done, so they must not be sent.
            one.indices = [index for index in one.indices if index in batch.left]
            if not one.indices:
                return
        deadline_ms = batch.deadline_ms()
        request = self.new_number()
        self.enter(link, request, one, common.now_ms)
        assert link.offset_ms is not None
        op: int | bytes = one.op
        indices: Sequence[int] | None = None
        shards, keys, values, operands, ttls = batch.shards, batch.keys, batch.wire_values, batch.operands, batch.ttls
        if type(one.indices) is not range:
            pick = picker(one.indices)
            op = op if isinstance(op, int) else bytes(pick(op))
            indices, shards, keys = one.indices, pick(shards), pick(keys)
            values, operands, ttls = (None if column is None else pick(column) for column in (values, operands, ttls))
        body = packed(
            Request(
                request,
                one.attempt,
                batch.number,
                next(iter(self.routing.open_writes), batch.number),
                int(deadline_ms + link.offset_ms),
                op,
                indices,
                shards,
                keys,
                values,
                batch.ack,
                operands,
                ttls,
            )
        )
        if len(body) + wire.HEADER.size > wire.SMALL_BYTES:
            one.large, one.timeout_ms = True, TRY_MAX_MS * 2 ** min(one.attempt - 1, 8)
        if one.op == operations.WATCH and batch.ack == wire.PATIENT and one.attempt == 1:
            one.timeout_ms += min(wire.PATIENT_MS, deadline_ms - common.now_ms)
        one.timeout_ms += len(body) // 2**20 * MIB_MS
        common.send_packed(boot, wire.REQUEST, body)

    # --- periodic tasks --------------------------------------------------------------------------------------------

    def tend(self) -> None:
        """Give up tries that take too long, and send again what is due."""
        self._time_out()
        if self._hedging:
            self._hedge()
        for boot, link in list(self.common.links.items()):
            silent = link.pinged_ms is not None and link.waiting
            if silent and self.common.now_ms >= self.contact.silent_ms(link, REPLICA_TRY_MS):
                self.routing.leave_silent(boot, link)
        self._try_again()
        if self._waiting or self._hedging:
            self.common.must_tend = True

    def next_ms(self, *, calling: bool) -> float:
        """Return when `tend` is needed next. `calling`: calls are open, so nodes are asked for signs of life."""
        now_ms, chooser = self.common.now_ms, self.routing.chooser
        due_ms = [due_ms for due_ms, *_ in self._waiting]
        late_ms = chooser.late_ms if self._hedging else float("inf")
        for boot, link in self.common.links.items():
            if link.waiting and state_of(self.common.map, boot) == DEAD:
                due_ms.append(self.contact.follower.pulls.next_ms(MANAGER))
                continue
            for one in link.tries.values():
                due_ms.append(link.patience_ms(one))
                if one.batch.spread and not one.hedged:
                    due_ms.append(one.sent_ms + late_ms)
                if one.kind is not None and one.kind in link.loose and now_ms < one.sent_ms + HOLD_MS:
                    due_ms.append(one.sent_ms + HOLD_MS)
            if calling and link.broken and (link.waiting or link.pinged_ms is not None):
                due_ms.append(link.hello_ms + HELLO_MS)
                if link.pinged_ms is not None and now_ms < (silent_ms := self.contact.silent_ms(link, REPLICA_TRY_MS)):
                    due_ms.append(silent_ms)
        return min(due_ms, default=float("inf"))

    def again(self, batch: Batch, indices: Sequence[int], hint_ms: float = 0, *, goes_on: bool = False) -> None:
        """Try operations again after a pause, because they were refused, definitely or not. `hint_ms`: how long
        the node has asked for. `goes_on`: it has done a part, so the pause does not grow."""
        self._waiting.append(
            (self.common.now_ms + pause_ms(1 if goes_on else batch.attempt, self._rng, hint_ms), batch, indices, False)
        )

    def _try_again(self) -> None:
        """Send what is due and still open again, within the budget."""
        now_ms = self.common.now_ms
        due = [item for item in self._waiting if item[0] <= now_ms]
        if not due:
            return
        self._waiting = [item for item in self._waiting if item[0] > now_ms]
        for _, batch, indices, unsent in due:
            still_open = [index for index in indices if batch.left is None or index in batch.left]
            if not still_open:
                continue
            if unsent:
                self.routing.retry(batch, still_open)
            elif self._budget.take(now_ms):
                self.common.counts["retries"] += 1
                self.routing.retry(batch, still_open)
            else:
                self._waiting.append((now_ms + self._budget.wait_ms, batch, still_open, False))

    def _hedge(self) -> None:
        """Ask a second replica where a read is later than usual."""
        chooser, counts = self.routing.chooser, self.common.counts
        late_ms = chooser.late_ms
        for boot, link in list(self.common.links.items()):
            for one in list(link.tries.values()):
                if one.hedged or not one.batch.spread or self.common.now_ms - one.sent_ms < late_ms:
                    continue
                one.hedged = True
                still_open = one.still_open()
                if still_open and chooser.may_hedge(len(still_open)):
                    counts["hedges"] += 1
                    counts["hedged operations"] += len(still_open)
                    self.routing.ask_others(one.batch, boot, still_open)

    def _time_out(self) -> None:
        now_ms = self.common.now_ms
        for boot, link in self.common.links.items():
            late = [request for request, one in link.tries.items() if now_ms >= link.patience_ms(one)]
            if late and self._fragments.moves(boot, now_ms):  # a large request or reply is still being sent
                for one in map(link.tries.__getitem__, late):
                    # Sending it again would take as long again, so it gets more time.
                    taking_ms = now_ms - one.sent_ms
                    one.timeout_ms = taking_ms + max(TRY_MS + link.round_trip.bound_ms, taking_ms / 2)
            elif late:
                self.give_up(boot, late)

    # --- failed tries ----------------------------------------------------------------------------------------------

    def give_up(self, boot: int, requests: Sequence[int] | None = None) -> None:
        """Give up tries without an answer (by default all that are under way to a node). The rest is sent again once
        the node has answered a greeting, or to another node if the map names one."""
        link = self.common.links[boot]
        for request in list(link.tries) if requests is None else requests:
            one = link.give_up(request)
            one.doubt()
            if one.batch.spread:
                link.hear_latency(one.timeout_ms)
            self._waiting.append((self.common.now_ms, one.batch, one.still_open(), False))
        self.contact.pull_map()
        self.contact.ping(boot, link)  # a reply may wait for a commit; a greeting is answered at once

    def lose(self, boot: int, pause_ms: float = 0.0) -> None:
        """Drop the link to a node that is gone. What was under way there is tried elsewhere, under the same
        identity."""
        link = self.common.links.pop(boot, None)
        if link is None:
            return
        due_ms = self.common.now_ms + pause_ms
        for one in link.tries.values():
            one.doubt()
            self._waiting.append((due_ms, one.batch, one.still_open(), False))
        for one in link.queue:
            self._waiting.append((due_ms, one.batch, one.still_open(), True))
        self.routing.put_elsewhere(link)

    def follow_map(self) -> None:
        """Use a new map. What waits, or was under way to a node that is gone, is tried again at once. Queued tries move
        to the new primaries of their shards. Tries that are under way are answered by their node."""
        now_ms, primaries = self.common.now_ms, self.routing.primaries
        for boot, link in list(self.common.links.items()):
            if state_of(self.common.map, boot) != UP:
                self.lose(boot)
                continue
            moved = [
                one
                for one in link.queue
                if one.op not in operations.REPLICA_READS
                and any(primaries[one.batch.shards[index]] != boot for index in one.indices)
            ]
            if moved:
                link.queue = [one for one in link.queue if one not in moved]
                self._waiting += [(now_ms, one.batch, one.still_open(), True) for one in moved]
            if link.loose:
                self.routing.put_elsewhere(link)
        self._waiting = [(now_ms, *rest) for _, *rest in self._waiting]  # type: ignore[misc]
