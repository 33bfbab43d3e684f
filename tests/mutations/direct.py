"""Define the mutations of the direct connection, and of the lease of the fast path."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from tests.mutations.registry import disk_mutation, mutation
from tests.simulator.patch import Patch, overridden
from zkv.core.client.direct import DirectRequests
from zkv.core.client.fast_path import FastPath as ClientFastPath
from zkv.core.client.links import Link
from zkv.core.node.node import Node
from zkv.core.node.peers.streams import OutStream
from zkv.core.node.serving.fast_path.requests import FastRequests
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Request, read


def _forget_newest_batch(patch: Patch, method: str, seq_name: str) -> None:
    """Make a method of `OutStream` run as if no batch had been sent on one of the two connections."""
    original = patch.set(OutStream, method, None)

    def forgetful(self: OutStream, *arguments: Any) -> Any:
        with overridden(self, seq_name, 0):
            return original(self, *arguments)

    patch.set(OutStream, method, forgetful)


def mislead_fast_path(patch: Patch, component: str, stand_in: Callable[[FastRequests, int], Any]) -> None:
    """Make the fast path consult `stand_in(path, op)` in place of a component, for a request with one operation."""

    def try_request(self: FastRequests, source: Any, client: int, frame: bytes) -> Any:
        real = getattr(self, component)
        with suppress(*wire.UNPARSABLE):
            request = read(Request, frame)
            if len(request.keys) == 1 and isinstance(request.op, int):
                setattr(self, component, stand_in(self, request.op))
        try:
            return original(self, source, client, frame)
        finally:
            setattr(self, component, real)

    original = patch.set(FastRequests, "try_request", try_request)


@mutation
def rule_11_fast_path_ignores_lease(patch: Patch) -> None:
    """The fast path serves a get after the primary's lease has expired."""

    def stand_in(path: FastRequests, op: int) -> Any:
        return SimpleNamespace(covered_until_ms=float("inf"))

    mislead_fast_path(patch, "_primary", stand_in)


@disk_mutation
def rule_34_quiet_step_not_logged(patch: Patch) -> None:
    """A node leaves the writes of a quiet step out of its WAL."""

    def end_quiet_step(self: Node, kind: int) -> Any:
        self.state.wal.records.clear()
        return original(self, kind)

    original = patch.set(Node, "_end_quiet_step", end_quiet_step)


@mutation
def rule_24_direct_request_overtakes(patch: Patch) -> None:
    """A client uses the direct connection although its last request on the DEALER is unanswered."""

    def send(self: ClientFastPath, *arguments: Any) -> Any:
        unanswered = [link for link in self.state.links.values() if not link.is_answered]
        for link in unanswered:
            link.is_answered = True
        request = original(self, *arguments)
        for link in unanswered:
            link.is_answered = False
        return request

    original = patch.set(ClientFastPath, "send", send)


@mutation
def rule_24_direct_request_not_repeated(patch: Patch) -> None:
    """A client continues on the DEALER without repeating its unanswered direct request there."""
    patch.set(DirectRequests, "repeat", lambda self, boot, link: link.unconfirmed.clear())


@mutation
def rule_24_direct_request_not_awaited(patch: Patch) -> None:
    """A client sends other requests on the DEALER while it still waits for the reply to a direct one."""
    patch.set(DirectRequests, "holds", lambda *_: False)


@mutation
def rule_24_general_path_overtakes_dealer(patch: Patch) -> None:
    """The general path changes to the direct connection while a request on the DEALER is unconfirmed."""
    patch.set(Link, "is_dealer_confirmed", lambda self: True)


@mutation
def rule_24_reply_confirms_later_requests(patch: Patch) -> None:
    """A client takes the reply to one direct request as proof that the later ones have arrived too."""
    patch.set(Link, "confirm", lambda self, request: self.unconfirmed.clear())


@mutation
def rule_07_direct_batch_overtakes(patch: Patch) -> None:
    """A stream uses the direct connection while a batch on the DEALER is unacknowledged."""
    _forget_newest_batch(patch, "push", "dealer_seq")


@mutation
def rule_07_dealer_batch_overtakes(patch: Patch) -> None:
    """A stream sends a new batch on the DEALER while a direct one is unacknowledged."""
    _forget_newest_batch(patch, "push", "direct_seq")


@mutation
def rule_07_waiting_batch_overtakes(patch: Patch) -> None:
    """A stream releases its waiting batches before the last direct one is acknowledged."""
    _forget_newest_batch(patch, "take_sendable", "direct_seq")
