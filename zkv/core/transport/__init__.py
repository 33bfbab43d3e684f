"""Flow control for frames: fragmentation, reassembly, round-trip estimates and rate limits."""
