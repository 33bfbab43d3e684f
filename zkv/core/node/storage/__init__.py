"""A node's data: entries, expiry, the memory limit, and WAL records."""
