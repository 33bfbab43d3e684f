"""Reads and writes the dump file format on byte streams. docs/internals/formats.md specifies it byte by byte.

A dump is a signature and a format version, followed by blocks. The checksum of each block is seeded with that of the
previous block. So a flipped bit is detected in the block that contains it, and so is a block that is missing, reordered
or from another dump. The last block is a footer with the totals; a file without it is truncated.

A later block can void earlier ones. If the snapshot of a shard cannot be finished, for example because its primary
died, it restarts with the next *attempt* number, which voids the entries of earlier attempts. Truncating the output
instead would work only for files, and only with one shard in progress. Because a dump is append-only, it can be written
to a pipe, with several shards in progress. The cost is that a reader learns which entries are valid only at the end of
each shard, so it reads the dump twice.

The writer always uses format 4. The reader also accepts the lower formats, which differ only in what they may hold:

1. Keys of type str and bytes, with plain values.
2. Also tuple keys and collections. A collection is one entry, whose value is its header, and members in separate
   blocks.
3. Also sets and streams. The reader accepts them in format 2 too, because some dumps of that format have them.
4. Also the keys of one-shard namespaces, and consumer groups. The reader accepts both in the lower formats too.

A dump of a lower format may contain an upgrade block, which raises the format of the blocks that follow.

This package has the names of its modules: `blocks` defines what the `reader` and the `writer` share.
`summary`, which is the first of the two readings, and `restore_marks` are imported by their own names.
"""

# ruff: noqa: F403
from zkv.data.format.blocks import *
from zkv.data.format.reader import *
from zkv.data.format.writer import *
