"""Client requests at a node: validation, deduplication, execution, replies, scans and watches."""
