"""Commit the transactions of one connection that wait for the same keys as one transaction (SAFETY 68).

A caller for whose keys others are waiting does not commit in its turn. It *joins* a *commit group*, ends its turn, and
waits for the outcome. The next caller reads the group's *pending* writes, and joins too. When nobody waits any more,
the group is *sealed* and committed with the usual steps. The nodes know nothing of groups.

    groups         the groups of one connection, their members, and the conditions for joining and leaving
    pending_reads  how a run reads the pending writes of a group
    membership     how one transaction joins a group and learns its outcome
    committer      commits a group, independently of all its members
"""
