"""Hashes, deques, sets, sorted sets, work queues and streams at a node (SAFETY 50 to 54).

These modules say what each verb does to a collection. `execution` calls them, and applies the changes.

- `collection`: one collection while calls are evaluated on it, with its staged changes.
- `member_order`: searches its members in order.
- `hashes`, `deques`, `sets`, `sorted_sets`, `queues`, `streams`: the members of each kind, and a function for each
  verb.
- `score_order`: searches the items of a sorted set by score.
- `names_by_text`: finds a field or member for a gateway, whatever its type.
- `job_lines`: the jobs of a work queue, and the lines in which they wait.
- `claims`: the steps in the life of a claim, which queues and consumer groups share.
- `group_runs`: the record, the consumers and the pending entries of a stream's consumer group.
- `groups`, `consumers`: the verbs of a group for Python workers, and those for Redis's commands.
- `group_losses`: keeps the groups exact while entries leave their stream.
- `ended_streams`: remembers where the streams that no longer exist have ended.
- `stream_ends`: the entry in which it does so.
- `pubsub_room`: keeps the messages and subscribers of gateways from displacing keys.
- `slices`: spaces out the work of `memory.garbage` and `execution.trimmer`.
- `dumped_members`: selects the members that a dump needs.
"""
