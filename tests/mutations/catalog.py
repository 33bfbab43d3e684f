"""Load all mutations: deliberate bugs that show whether the simulator and the scenarios detect violations.

A mutation is a function that uses a `tests.simulator.patch.Patch` to put one plausible bug into the production code, by
replacing or wrapping a function. Its docstring describes that bug. A run without violations is evidence of correctness
only if the same checks detect these bugs. Their names are the values of `python -m tests.simulator --plant`.

Each module below has the mutations of one subject, and registers them with a decorator of `registry`. The table of the
same name says which scenario must detect each of them (`tests.support.mutations`). The tests in this folder are the
scenarios that exist only for that.

The mutations of `blind` and `results` were written without knowledge of the checks.
"""

from tests.mutations import (  # noqa: F401  # each registers its mutations
    access,
    appends,
    backfill_and_retries,
    blind,
    cached_reads,
    cluster_version,
    collections,
    direct,
    dumps,
    edge_cases,
    full_disks,
    group_commit,
    groups,
    health,
    hosts,
    identity,
    introductions,
    joint,
    loads,
    missing_keys,
    namespaces,
    replica_counts,
    replication,
    restores,
    results,
    slow_machines,
    slow_nodes,
    step_work,
    stops,
    switches,
    time_and_recovery,
    timers,
    transactions,
    users,
    waits,
)
from tests.mutations.registry import MUTATIONS, REQUIRED_VARIANT, mutated

__all__ = ["MUTATIONS", "REQUIRED_VARIANT", "mutated"]
