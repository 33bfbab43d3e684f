"""The parts of a simulation run, each of which adds one subject to the standard workload and faults.

- `bulk_run`: a separate kind of run, with much data and without parts or random faults.
- `cached_run`: clients that cache their reads.
- `disaster_run`: nodes stop in any order and any disks are lost or restored, after a run with restores.
- `disk_run`: all nodes crash at once and recover from their disks.
- `dump_run`: dumps and loads run continuously; `dump_clients` has their processes, and `backup_chains` adds increments.
- `group_run`: consumer groups.
- `joint_run`: the shards are joint, and part and gather again.
- `limiter_run`: expiring counters, as rate limiters use them.
- `load_run`: loads and imports replace live collections, and are interrupted.
- `operated_cluster`: the operator of the runs with quotas or users.
- `pause_run`: a separate kind of run, in which machines are paused and their clocks stop.
- `quota_run`: quotas and eviction policies of namespaces are set, lowered and removed.
- `standby_run`: several managers share an unreliable state store.
- `transaction_run`: transactions and ranges.
- `user_run`: users are added, changed and removed; `user_cluster` has what the runtime does for them.

With `--transactions`, the production client's code runs beside plain operations on the same keys. The run checks that
transactions are strictly serializable, and that every call on a collection or queue agrees with a model in plain
Python.
"""
