"""Serve the requests that tell a flush where the earlier writes of a shard end and the later ones begin."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from zkv.core import operations
from zkv.core.node.execution import validation
from zkv.core.node.execution.blockers import Blocker, blocker_of_prefixes
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving.handlers.base import PrimaryHandler
from zkv.core.node.storage.open_flushes import FlushName


class PositionHandler(PrimaryHandler):
    """Serves BEGIN_FLUSH and END_FLUSH. The keys of a request are prefixes."""

    def validate(self, request: ClientRequest) -> ClientRequest:
        """Check the shards and the prefixes."""
        validation.check_shard_read(self.state.settings, request, "a flush needs its number")
        return request

    def find_blocker(self, request: ClientRequest) -> Blocker | None:
        """Return the prepared writes under the prefixes, whose transactions may have returned (SAFETY 45)."""
        if request.op == operations.END_FLUSH:
            return None
        return blocker_of_prefixes(self.primary, request.keys, request.shards)

    def execute(self, request: ClientRequest, reply: PendingReply, chosen: Sequence[int]) -> dict[ReplicaGroup, int]:
        """End a flush, or reply with the positions of the chosen shards once they are committed."""
        versions, _ = reply.columns()
        flushes = self.primary.open_flushes
        waits: dict[ReplicaGroup, int] = {}
        for name, places in _by_flush(request, chosen):
            if request.op == operations.END_FLUSH:
                flushes.close(name)
                continue
            shards = [request.shards[at] for at in places]
            positions = flushes.open(name, shards, self.state.now_ms)
            for at, shard in zip(places, shards, strict=True):
                versions[at] = positions[shard]
                self.primary.depend_on_shard(waits, shard)
        return waits


def _by_flush(request: ClientRequest, chosen: Sequence[int]) -> list[tuple[FlushName, list[int]]]:
    """Group the chosen operations by their flush, of which a request normally has only one."""
    assert request.operands is not None, "`validate` requires them"
    groups: dict[tuple[int, str | bytes], list[int]] = defaultdict(list)
    for at in chosen:
        groups[request.operands[at], request.keys[at]].append(at)
    return [(FlushName(request.client, number, prefix), places) for (number, prefix), places in groups.items()]
