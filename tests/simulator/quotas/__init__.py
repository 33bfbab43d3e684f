"""The checks of quotas (SAFETY 60). `tests.simulator.variants.quota_run` has the workload and the operator.

- `cluster`: a cluster whose operator sets policies, and the check that confirmed policies last.
- `step_checks`: the checks of evictions and stored bytes after each step of a node, also during faults.
- `trial`: fills one namespace of a healthy cluster beyond its quota, and checks the result of each write.
- `keeping_trial`: adds the calls that must not evict, and the writes that follow a delete.
- `excess_trial`: checks that competing writers stay within a quota, and moves within their bounded excess.
"""
