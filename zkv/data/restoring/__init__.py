"""Makes the keys of a cluster, or of one namespace, what they are in a dump, for `zkv admin restore`.

A restore compares two ordinary dumps: the *point*, and the *present* that it has dumped itself. It saves the present as
the *undo file*, writes only what differs, and compares again.

Invariants:

1. A key is overwritten or deleted only if the synced undo file has its present contents. Each write is conditional, so
   a key that a program has written since stays, and the restore fails.
2. A restore succeeds only if a comparison after its last write has found no difference.
3. From before the first write until that comparison, the cluster has a *mark*. Every backup of half-restored data
   therefore says so itself, and a repeated restore finds the first undo file.
4. What running programs hold, such as locks and ephemeral keys, is neither compared nor written.

moments     parses the time to go back to
choice      chooses the restore point, and opens it
marks       the mark of an unfinished restore
undo_files  names and writes undo files
state       the data of one dump, under the keys that it has in the cluster
inventory   a digest of each key of a state, on disk
contents    compares two collections item by item (pure)
changes     the differences between two states
programs    finds idle workers, and writes that have changed no value
applying    writes those differences
"""
