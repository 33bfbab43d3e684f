"""The shards, the replicas and the memory of the cluster, as an asyncio client sees them."""

from __future__ import annotations

from zkv.client.async_client import AsyncClient
from zkv.client.operations.usage import read_rooms, read_size, read_usage
from zkv.client.plans import FetchMap
from zkv.core.namespaces import is_one_shard


def has_one_shard(client: AsyncClient) -> bool:
    """Return whether all keys of a client are known to be in one shard, or in joint ones."""
    shard_map = client._get_connection().map
    return shard_map.is_joint or len(shard_map.shards) == 1 or is_one_shard(client.namespace)


async def fewest_backups(client: AsyncClient) -> int:
    """Return how many backups have each write before it is acknowledged, in the shard that has the fewest."""
    shard_map = await client._run(FetchMap(None))
    if not client._get_connection().core.state.acks_after_all:
        return 0
    return int(min(len(shard.replicas) for shard in shard_map.shards) - 1)
