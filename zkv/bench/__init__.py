"""Load generation and measurement, for `zkv bench` and for experiments.

- `clients`: runs a load in several client processes.
- `workload`: the keys, values and mix of operations.
- `pacing`: when calls are due, in a closed or an open loop.
- `tally`: latencies and errors by kind of operation.
- `histogram`: mergeable latency histograms.
"""
