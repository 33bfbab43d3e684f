"""Keeps a copy of a live Redis database up to date, for `zkv import --follow`.

Redis names the keys that change. The follower reads each of them again with the reader of an import, and replaces or
deletes its copy. It replays no commands, so the order and the number of the changes do not matter.

Invariants:

1. No change is missed. Tracking begins before the keys are listed, and a key is read only after its name was collected.
   A key is therefore equal to its copy, or waits in the ledger, or Redis is about to name it. If that is in doubt, as
   after a lost connection, all keys wait again. Redis does not name changes of consumer groups, so these are polled.
2. Nothing is written unless the tracking connection has answered after the read. What a restarted server or another
   one returns is thus never taken for a change. If such a server lacks most keys, the follower stops before it writes.
3. The follower replaces and deletes only versions that it has written, or that the operator has given up at the start.
   It stops if it meets any other. After a write with an unknown outcome, it takes the key's next version for its own.
   A collection that a program deletes between the check of its version and its replacement is created again.
4. Once it has announced that it has caught up, it writes nothing. The verification compares Redis with a snapshot of
   the cluster that precedes the announcement, so programs may write to the cluster meanwhile. No later run undoes
   their writes (`zkv.data.redis.cutover`).
5. Memory is bounded, because the ledger, the values that are being copied and the snapshot are in temporary files.

Until it has caught up, the copy shows no single moment, and a large collection in it may miss or repeat items.

states        the digest and the expiry of a key, by which both sides are compared (pure)
scope         which keys are followed, and their names on both sides (pure)
tracking      the connection on which Redis names the keys that change
source        reads keys and consumer groups from Redis
target        reads a snapshot of the cluster, and writes keys if they have the expected versions
ledger        what the copy holds, and which keys wait
patches       finds the calls that update the copy of a large collection, so that it need not be written whole
copying       brings the copies of some keys up to date
verification  compares all keys of Redis with a snapshot
follower      the phases of a run, and what happens after a failure
"""
