"""Streams at a node: logs of entries with increasing ids (SAFETY 54). They are a kind of collection.

- `verbs`: the members of a stream, and a function for each verb.
- `ended`: remembers where the streams that no longer exist have ended.
- `schedule`: when each stream is due to be trimmed.
- `trimmer`: removes the entries that are too old, and streams that have no others.
"""
