"""Serve POSITION, which tells a flush where the earlier writes of a shard end and the later ones begin."""

from __future__ import annotations

from collections.abc import Sequence

from zkv.core.node.execution import validation
from zkv.core.node.execution.blockers import Blocker, blocker_of_prefixes
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving.handlers.base import PrimaryHandler


class PositionHandler(PrimaryHandler):
    """Reports the positions of shards. The keys of a request are prefixes."""

    def validate(self, request: ClientRequest) -> ClientRequest:
        """Check the shards and the prefixes."""
        validation.check_shard_read(self.state.settings, request, "a position needs the operand 0")
        validation.check_ack(request)
        return request

    def find_blocker(self, request: ClientRequest) -> Blocker | None:
        """Return the prepared writes under the prefixes, whose transactions may have returned (SAFETY 45)."""
        return blocker_of_prefixes(self.primary, request.keys, request.shards)

    def execute(self, request: ClientRequest, reply: PendingReply, chosen: Sequence[int]) -> dict[ReplicaGroup, int]:
        """Reply with the positions of the chosen shards once they are committed."""
        (versions, _), positions = reply.columns(), self.state.storage.store.positions
        waits: dict[ReplicaGroup, int] = {}
        for at in chosen:
            versions[at] = positions[request.shards[at]]
            self.primary.depend_on_shard(waits, request.shards[at])
        return waits
