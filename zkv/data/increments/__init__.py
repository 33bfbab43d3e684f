"""Stores only what has changed since an earlier backup, and turns such a chain into an ordinary dump (SAFETY 49).

A *chain* is a full dump followed by *increments*. Each of these files is a *link*, and shows one cut of the barrier. An
increment names its parent by checksum, and holds the *rows* that were written or deleted since. A row is a key with its
version, value and expiry. A member of a collection is a row of its own, unless the collection is inline.

Invariant: the links up to a point, applied in order, give the rows that a dump of that point's cut would have.

It follows from two rules, which need only that a version identifies a write and a position the contents of a shard.
Neither depends on tombstones, or on versions that rise: they fall when an older copy is restored or adopted.

1. A shard is skipped only if it has the position that it had in the parent.
2. Otherwise the node sends the rows that were written after that position, and lists the versions of all others. These
   are accepted only if the parent has a row for each of them. If not, the shard is fetched again with all rows. A key
   of the parent that is neither sent nor listed is recorded as deleted.

The *baseline* holds the keys and versions of the newest link for this comparison. It can be rebuilt from the chain.

rows      converts between the pages of a dump and rows
links     reads and verifies one link of either kind
format    the increment file: its reader and its writer
chains    verifies a chain, and writes the dump of its last point
baseline  the keys and versions of a link, and their comparison with a shard
making    writes the next link of a running cluster
"""
