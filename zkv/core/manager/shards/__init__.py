"""The manager's decisions about the replicas of each shard.

- `reconfigure`: the changes that must follow at once when members fail or return.
- `balancing`: the scheduler, together with everything that influences its target.
- `scheduler`: the target placement, and the throttling of moves towards it.
- `joint`: keeps joint shards alike, and decides when shards gather and part.
- `move_budget`: how many bytes may be moving to a node.
- `moves`: the next change of one shard towards its target.
- `planned_stops`: the nodes that are stopping as planned, or are awaited afterwards.
- `handover`: the changes that take such a node out of its shards.
- `primary_reports`: the activations and finished backfills that primaries have reported.
- `placement_source`: the operator's placement file, if one is in use.
- `memory_pressure`: weight factors that move copies off nodes that are short of memory.
- `heavy_shards`: shards that are much larger than the others, and stay in place while those move.
- `outliers`: moves that spread the largest and the busiest shards over the nodes.
- `losses`: keeps the next four modules in step, and finds the copies of a lost shard.
- `lost_shards`: shards without a replica that is up, and their reset.
- `starting_shards`: those of them for which a node is on its way back.
- `disk_rejoin`: the recovery of lost shards from the disks of restarted nodes.
- `stale_offers`: the copies on nodes that are out of sync, which an operator can adopt.
"""
