"""Hashes, deques, sets, sorted sets, work queues and streams at a node (SAFETY 50 to 54).

These modules say what each verb does to a collection. `execution` calls them, and applies the changes.

- `collection`: one collection while calls are evaluated on it, with its staged changes.
- `member_order`: searches its members in order.
- `hashes`, `deques`, `sets`, `sorted_sets`: the members of each kind, and a function for each verb.
- `queues/`, `streams/`: the same for work queues, and for streams with their consumer groups.
- `verb_table`: the function of each verb, by its name.
- `score_order`: searches the items of a sorted set by score.
- `names_by_text`: finds a field or member for a gateway, whatever its type.
- `short_lived`: keeps short-lived collections from displacing keys.
- `dumped_members`: selects the members that a dump needs.
"""
