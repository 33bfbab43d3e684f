"""The parts of experiments/speed/calls.py.

- `workloads`: the data, and each call for zkv and for Redis.
- `callers`: turns of threads and of asyncio tasks.
- `bystander`: another client that does almost nothing.
"""
