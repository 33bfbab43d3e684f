"""Hashes, deques, sets, sorted sets and work queues at a node (SAFETY 50 to 53).

- `executor`: executes the calls that are not part of a transaction.
- `collection`: one collection while calls are evaluated on it, with its staged changes.
- `member_order`: searches its members in order.
- `drafts`: keeps the staged changes of open transactions between their calls.
- `hashes`, `deques`, `sets`, `sorted_sets`, `queues`: the members of each kind, and a function for each verb.
- `job_lines`: the jobs of a work queue, and the lines in which they wait.
- `registry`: the index of all members, the size of each collection, and which generations are garbage.
- `garbage`: deletes the members of collections that no longer exist.
- `slices`: spaces out the work of `garbage` and of the trimmer of streams.
- `dumped_members`: selects the members that a dump needs.
- `item_waits`: the long polls of blocking pops.
"""
