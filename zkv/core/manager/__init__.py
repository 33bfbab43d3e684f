"""The manager, which tracks the members, detects failures, changes the shard map and serves operators.

Everything here is a pure state machine; `zkv.runtime.manager` runs it. Start reading at `manager`.

- `manager`: the step, which ties the other modules together.
- `cluster_state`: everything that the manager knows about its cluster.
- `invariants`: the checks of the shard map's consistency.
- `frame_handler`: handles each incoming frame.
- `map_builder`: computes the next version of the shard map.
- `outbox`: queues the replies until the end of the step.
- `beacons`: sends beacons and times the periodic tasks.
- `idle_mode`: decides when the cluster is idle.
- `pace`: slows down the periodic work on an overloaded machine.
- `cluster_clock`: cluster time, by which entries expire.
- `event_log`: the events that operators see.
- `effects`: the output of a step, and the stored state.
- `membership/`: joins and failure detection.
- `shards/`: the decisions about the replicas of each shard.
- `quotas/`: the policies of namespaces, and each primary's allowance of a quota.
- `state/`: the stored state, its recovery, and leader election.
- `admin/`: operator commands and status.
"""
