"""Reads and writes the dump file format on byte streams. docs/internals/formats.md specifies it byte by byte.

A dump is a signature and a format version, followed by blocks. The checksum of each block is seeded with that of the
previous block. So a flipped bit is detected in the block that contains it, and so is a block that is missing, reordered
or from another dump. The last block is a footer with the totals; a file without it is truncated.

A later block can void earlier ones. If the snapshot of a shard cannot be finished, for example because its primary
died, it restarts with the next *attempt* number, which voids the entries of earlier attempts. Truncating the output
instead would work only for files, and only with one shard in progress. Because a dump is append-only, it can be written
to a pipe, with several shards in progress. The cost is that a reader learns which entries are valid only at the end of
each shard, so it reads the dump twice.

Format 2 adds tuple keys, which a release that knows only format 1 would load into the wrong shards, and collections. A
collection is one entry, whose value is its header, and members in separate blocks. A dump without either keeps format
1. If the first of them is stored while the dump is running, an upgrade block raises the format.

Format 3 adds sets and streams. An upgrade block precedes the first of them, so that zkv 0.2 asks for a newer release
instead of reporting damage. The reader also accepts them in format 2, which is how zkv 0.2 dumps a newer cluster.

Format 4 adds the keys of one-shard namespaces, whose shards zkv 0.3 cannot compute, and consumer groups, which it would
drop or take for entries. An upgrade block precedes the first such key, or the summary of the first such stream. The
reader also accepts both in the earlier formats, for the same reasons.

This package has the names of its modules: `blocks` defines what the `reader` and the `writer` share.
"""

# ruff: noqa: F403
from zkv.dump.format.blocks import *
from zkv.dump.format.reader import *
from zkv.dump.format.writer import *
