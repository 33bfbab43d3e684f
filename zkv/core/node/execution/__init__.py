"""Staged execution: a primary evaluates operations into entries, and then applies all of these or none.

The steps of transactions (SAFETY 42 to 49), which `zkv.client.transactions` drives, and the calls on collections
(SAFETY 50) are executed in this way. The locks of open transactions are in `storage.locks`.

- `validation`: the checks of a request's arguments.
- `staging`: evaluates operations into the entries that they would write.
- `room`: has the memory limit admit those entries.
- `step_executor`: validates, evaluates and applies the steps of transactions.
- `collection_executor`: executes the calls on collections that are not part of a transaction.
- `joined_calls`: applies a request's calls on many small collections as one part.
- `drafts`: keeps the staged changes of open transactions between their calls.
- `parts`: evaluates a large step in several requests.
- `replacement`: builds a collection aside for a load, and swaps it in.
- `trimmer`: removes the entries of streams that are too old, and streams that have no others.
- `blockers`: finds the locks for which a request must wait.
- `lock_queue`: holds the requests that wait for a lock.
- `read_holds`: keeps writers away from the keys of readers that take no locks, for a limited share of the time.
- `order`: keeps a request from overtaking a write of its client, in whichever queue that waits.
- `item_waits`: the long polls of blocking pops, which a commit wakes.
- `resolver`: finishes the participants of committed transactions, and resolves those that clients have left.
- `resolve_routes`: delivers the messages of `resolver`, through relays if two nodes cannot reach each other.
- `dump_barrier`: keeps the shards as they were at one moment for a running dump.
- `hold_budget`: limits the time for which dumps hold writes.
- `move_delay`: limits the time for which dumps delay the moves of primaries.
"""
