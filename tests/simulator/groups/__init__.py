"""A workload of consumer groups, and its checks (SAFETY 61, 62). `tests.simulator.variants.group_run` adds it to a run.

- `workload`: chooses the streams and groups, starts their clients, and checks the cluster after healing.
- `actors`: what producers, workers, Redis's consumers and an operator do, with the production client's code.
- `accounts`: the check that each entry is handled once, is still owed to its group, or is counted as trimmed.
- `stored_state`: the invariants of the members in which a stream stores its groups.
- `waits`: every event that must wake a group's workers.
"""
