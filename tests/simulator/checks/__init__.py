"""The safety checks of the simulator. A failed check raises `tests.checkers.violations.Violation`.

- `after_step`: finds what changed in a step, and calls the other checks.
- `node_invariants`: what holds between two steps of a node. The scenarios check this too.
- `in_step`: subclasses of the cores that check states which do not outlast a step.
- `committed_state`: committed writes are on all in-sync replicas, and only they are visible.
- `map_changes`: each durable map is a valid successor of the previous one.
- `kept_copies`: no complete copy is discarded before it has been replaced.
- `handovers`: a stopping node leaves a shard only to a replica that stays.
- `replica_counts`: shards and writes follow a change of `replicas`, and no write needs a replica that is not filled.
- `diverged_sides`: the steps of the manual recover the data after maps have diverged.
- `lease_safety`: leases and takeovers never allow two nodes to serve one shard.
- `cache_safety`: an entry that a client would serve from its cache is current, and no primary would write it.
- `replies`: replies and client errors agree with the leases, and with what was applied and committed.
- `connection_order`: no frame overtakes another by taking a direct connection, or by leaving one.
- `request_order`: no request overtakes a write of its client that a node holds.
- `access`: confirmed changes of users take effect and last.
- `one_shard`: each key is written to its own shard, and a namespace in braces has only one.
- `namespace_counts`: the lists and totals of each namespace equal a recount.
- `tombstones`: no replica keeps a tombstone for good, or forgets that a key has been deleted.
- `true_health`: the status reports a stall while it lasts, and no longer.
- `liveness`: after healing, every key is served, the shards regain their replicas, and the map settles.
- `step_work`: the work of a node's step is bounded.
- `dump_moment`: a dump shows all shards at one moment.
- `write_ledger`: dumps are consistent snapshots.
- `whole_keys`: a load leaves each key with its old value or its new one.
- `rule_coverage`: which safety rules a run has exercised.

The checks rest on these records:

- every lease, in true time, which shows a node that may serve a shard while another still may;
- every entry and the time of its commit, which show an in-sync replica that lacks an entry, a read of an uncommitted
  entry, and a write that is applied twice;
- every request and reply, which show a write that was reported as not done and is applied;
- every access to a table or index, which shows a step whose work exceeds a bound, or that never ends.
"""
