"""Replication between nodes. `primary` acknowledges a write, by default once all in-sync replicas have it.

- `primary`: serves the active shards under leases, and sends their writes to the backups.
- `commits`: advances the commit points as the backups acknowledge.
- `held_replies`: holds the replies until their writes are committed and leases cover their shards.
- `backup`: applies and acknowledges batches, and fences off old primaries.
- `promises`: holds the acknowledgements and tails of a backup until its WAL has their entries.
- `acks`: handles the backups' acknowledgements at the primary, and retransmits lost batches.
- `groups`: the shards that share their backups, and therefore their batches and commit point.
- `joined_steps`: joins the small steps and calls of a request in a batch.
- `lease_renewal`: requests and grants the leases that allow a primary to serve (`peers.leases`).
- `read_leases`: the leases that allow a backup to serve reads.
- `takeover`: how a primary activates a shard after its epoch has changed.
- `backfill`: copies a shard to a learner.
- `backfill_batches`, `backfill_progress`: build the batches of a backfill, and record how far it has come.
- `pins`: tells backups and learners of the open watches.
- `backfill_reports`: tells the manager which backfills are complete.
- `catch_up`, `difference`: the learner's and the primary's side of leaving out the entries that a learner still has.
"""
