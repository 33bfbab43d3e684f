"""Replication between nodes: primaries, backups, leases, takeover and backfill."""
