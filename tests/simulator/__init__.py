"""A deterministic simulator that runs the production cores in virtual time, injects faults and checks every step.

A seed determines the whole run, so every failure can be replayed with `python -m tests.simulator --seed N`.

- `__main__`: the command line.
- `seeds`, `summary`: running many seeds, and summarising their outcomes.
- `required_counters`: the events that must occur in many seeds.
- `composition`: the list of parts, and which of them a seed has.
- `run`: one simulation run, with its workload, fault phase and final checks, and the interface of its parts.
- `workload`: the keys and the mix of calls of a run.
- `cluster`: the simulated cluster, which connects the processes, the network and the checks.
- `recorder`: enters the results of calls and the applied writes into the history.
- `ports`: probes of ports, and broken connections.
- `unchecked`: that cluster without the checks.
- `processes`: nodes, managers and clients, each with an inbox and a drifting clock.
- `disk`, `wal_driver`: the WAL of a node, its file system, and the code that appends, compacts and repairs it.
- `network`: virtual time, and a network that loses, delays and duplicates frames.
- `direct`: direct connections, which stall and break independently of that network.
- `direct_loop`: the steps in which a node serves only those connections, and gets no events.
- `defragmenter`: the defragmentation of the nodes' stores between their steps.
- `bandwidth`, `cpu_model`: optional models of limited bandwidth and processor time.
- `newcomers`: clients that start from the addresses of nodes, without a manager.
- `scan_watch_clients`: clients that scan and watch all keys.
- `waiting_client`: what the production code that waits needs of a simulated client.
- `checks`: the safety checks. `tests.checkers.linearizability` checks the clients' history at the end.
- `faults`: fault injection.
- `transactions`: a workload of transactions, and its checks.
- `groups`: a workload of consumer groups, and its checks.
- `hosts`: processes that run asyncio programs.
- `gateway`, `recipes`: the workloads of the real gateway and of the real `AsyncClient`, and their checks.
- `quotas`: the checks of the quotas and eviction policies of namespaces.
- `variants`: parts that add dumps, disks, standby managers, transactions, groups, users, quotas, caches and so on.
- `patch`: reversible changes to classes, modules and tables, with which `tests.mutations` applies deliberate bugs.
- `search`: the search for seeds that detect a mutation, or that cover rare situations.
"""
