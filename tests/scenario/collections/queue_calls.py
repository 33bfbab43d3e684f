"""Put, take and list the jobs of a queue on a bench."""

from tests.scenario.collection_calls import C, call
from zkv.core.protocol.collections import STATES


def put(bench, *names, delay_ms=0, priority=0, key=C):
    call(bench, "queue.put", [(b"%a" % name, name, priority, delay_ms, 0, False) for name in names], key=key)


def take(bench, most=1, hide_ms=60_000, tries=None):
    return [(name, claim) for name, claim, *_ in call(bench, "queue.take_with_causes", most, hide_ms, tries)]


def jobs_in(bench, state, most=1000):
    found, after = [], b""
    while after is not None:
        rows, after = call(bench, "queue.jobs_with_causes", STATES.index(state), after, most)
        found += rows
    return found
