"""Fault injection for simulation runs.

- `injector`: random crashes, pauses, partitions and losses of the manager's state.
- `random_reconfig`: a manager that reconfigures shards at random.
- `overrides`: very small limits, overload and other overrides of the cores' constants.
- `rare_schedules`: directed schedules for situations that random faults rarely produce.
- `backups`: restores of the manager and of nodes from older copies.
- `full_disks`: another program that fills and frees the disks of nodes.
- `slow_disks`: disks that are slow, stall, or fail.
- `slow_machine`: a machine on which every process waits long for the processor.
- `planned_stops`: nodes that are asked to stop, and return.
- `setting_changes`: an operator who changes `replicas` and `min_in_sync`.
- `forged_frames`: frames from a client that pretends to be a member.

Crashes alone only shrink the sets of replicas, so in many seeds the manager also makes random legal changes to the map.
A third of the seeds play a schedule that random faults rarely produce (`rare_schedules`). In most
seeds, a peer with a client secret forges frames. Four fifths of the seeds have direct connections, which may stall,
break, or overtake the other links.
"""
