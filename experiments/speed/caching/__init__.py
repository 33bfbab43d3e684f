"""The parts of experiments/speed/cached_reads.py.

- `stores`: the servers, and the clients of each side.
- `rates`: operations per second for each mix of reads and writes.
- `write_delays`: the latency of a write to a cached key.
- `stale_reads`: reads right after an acknowledged write.
"""
