"""Run unchanged asyncio programs, such as the gateway and `AsyncClient`, as simulated processes.

- `host`: a process whose steps are the iterations of an event loop in virtual time.
- `links`: the connections of a client to the cluster.
- `tcp`: connections between two hosts.
- `substitutes`: what replaces the clock, the randomness and the sockets during a run.
- `part`: what the parts that use hosts share: faults, trials and the history.
"""
