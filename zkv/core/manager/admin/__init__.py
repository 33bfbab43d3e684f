"""Operator commands, and the status that the manager reports.

- `commands`: the commands of `zkv admin`, such as drain and rebalance.
- `setting_commands`: the one that changes the settings.
- `loss_commands`: those that reset lost shards, or adopt stale copies of them.
- `user_commands`: those that read and change the table of users.
- `namespace_commands`: those that change the policies of namespaces.
- `bulk_changes`: the events that a flush and a load leave.
- `flush_limits`: how many flushes enter the event log.
- `backup_commands`: those with which backup processes report.
- `backup_reports`: the state of automatic backups.
- `gateway_reports`: the gateways that are running.
- `records`: the state that commands keep between their requests.
- `refusal`: the error with which a command is refused.
- `preview`: the incremental computation behind the plan and rebalance commands.
- `status`: the body of the STATUS reply.
- `weaknesses`: the respects in which the cluster is weaker than the defaults.
- `full_nodes`: whether one key, one shard or all of its data fills a node.
- `health`: whether the cluster is healthy, healing, degraded or unavailable.
- `health_monitor`: the cached health, and the timers of moves, repairs and stalls.
- `stall_reports`: the nodes that run but make no progress, and why.
- `capacity`: memory use against limits, and whether the data fits on fewer nodes.
- `failure_impact`: what the loss of a host or a zone would cost.
- `scaling_advice`: whether to add or remove a node.
- `durations`: how long takeovers, backfills and repairs take, for the event log.
"""
