"""Writes the contents of a cluster at one moment as a dump.

barrier    fixes the moment that a dump shows (pure)
snapshots  decides which pages a dump fetches (pure)
output     what receives those pages: a dump file, or a link of a chain of backups
ephemeral  lists the ephemeral keys of a cluster (pure)
cluster    runs `barrier` and `snapshots` through a client
saving     dumps selected keys, and for a flush deletes those that have not changed since
"""
