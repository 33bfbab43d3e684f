"""Serve AWAIT, the long poll of a blocking pop. `collections.item_waits` holds the polls."""

from __future__ import annotations

from zkv.core.node.collections.item_waits import ItemWaits
from zkv.core.node.serving import validation
from zkv.core.node.serving.admission import Admission
from zkv.core.node.serving.handlers.base import RequestHandler
from zkv.core.node.serving.replies import PendingReply
from zkv.core.node.serving.request import ClientRequest
from zkv.core.protocol.wire import Malformed


class WaitHandler(RequestHandler):
    """Serves the waits for an item. The reply is only a hint, so a wait needs no admission."""

    def __init__(self, admission: Admission, item_waits: ItemWaits) -> None:
        super().__init__(admission)
        self._item_waits = item_waits

    def validate(self, request: ClientRequest) -> ClientRequest:
        """Check that the request names one key."""
        if len(request.keys) > 1:
            raise Malformed(f"a request may wait for one key, not {len(request.keys)}")
        validation.check_routing(self.state.settings, request)
        validation.check_user_keys(request)
        validation.check_key_lengths(self.state.settings, request)
        validation.check_ack(request)
        return request

    def ends_idle_mode(self, request: ClientRequest) -> bool:
        """Return False, because a hint needs no lease."""
        return False

    def serve(self, request: ClientRequest, reply: PendingReply) -> None:
        """Hold the request until its key may have an item."""
        self._item_waits.add(reply, request.keys[0])
