"""The checks of quotas (SAFETY 60). `zkv.sim.variants.quota_run` has the workload and the operator.

- `cluster`: a cluster whose operator sets policies, and the check that confirmed policies last.
- `step_checks`: the checks of evictions, admissions and allowances after each step of a node, also during faults.
- `needs`: the check that a quota evicts only what a write or a lowered quota needs.
- `trial`: fills one namespace of a healthy cluster beyond its quota, and checks the result of each write.
- `keeping_trial`: adds the calls that must not evict, and the writes that follow a delete.
- `move_trial`: checks that a full namespace admits moves, and only within its bounded excess.
"""
