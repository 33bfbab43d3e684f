"""The write-ahead log (WAL) of a node, and its data directory."""
