"""A primary's part in transactions (SAFETY 42 to 49). `zkv.client.transactions` drives them.

- `step_executor`: validates, evaluates and applies the steps that clients send.
- `staging`: evaluates operations into the entries that they would write.
- `room`: has the memory limit admit those entries.
- `blockers`: finds the locks for which a request must wait.
- `lock_queue`: holds the requests that wait for a lock.
- `resolve_routes`: delivers the messages of `resolver`, through relays if two nodes cannot reach each other.
- `resolver`: finishes the participants of committed transactions, and resolves those that clients have left.
- `dump_barrier`: keeps transactions out of a running dump.

The locks themselves are in `zkv.core.node.storage.locks`.
"""
