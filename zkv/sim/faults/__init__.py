"""Fault injection for simulation runs.

- `injector`: random crashes, pauses, partitions and losses of the manager's state.
- `random_reconfig`: a manager that reconfigures shards at random.
- `overrides`: very small limits, overload and other overrides of the cores' constants.
- `rare_schedules`: directed schedules for situations that random faults rarely produce.
- `forged_frames`: frames from a client that pretends to be a member.
"""
