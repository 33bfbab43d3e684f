"""The chaos test (`zkv-bench campaign`): inject faults into real clusters under load, and check what clients see.

- `run`: starts the clusters and workers, and assembles the report.
- `nemesis`: injects the faults.
- `processes`: runs each worker in a process of its own.
- `load`, `bulk`, `scans_and_locks`, `watch`, `dump`: the workers.
- `crews`: runs clients that are killed, paused and interrupted during their transactions.
- `bank`, `teller`, `bank_check`: the crew that runs transactions on plain keys, and its checks.
- `datatypes`: the crew that uses ranges, collections and a work queue, and its checks.
- `recorder`: writes every operation to files.
- `check`: finds violations in those files.
- `outages`: measures how long each kind of fault made clients wait.
- `history_export`: writes the history for external checkers.
"""
