"""The parts of experiments/speed/calls.py and peers.py.

- `workloads`: the data, and each call for zkv, Redis and etcd.
- `callers`: the clients, and turns of threads and of asyncio tasks.
- `bystander`: another client that does almost nothing.
"""
