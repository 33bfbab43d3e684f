"""Run a test that is a coroutine on a simulated host, in virtual time and without random faults."""

import asyncio
from contextlib import asynccontextmanager
from functools import wraps
from inspect import signature

from tests.simulator.cluster import SimCluster
from tests.simulator.run import SimRun
from zkv.core.settings import ClusterSettings

ONE_NODE = ClusterSettings(nodes=1, replicas=1, shards=2)


class CorrectClocks(SimCluster):
    has_wrong_clocks = False


def on_host(part_class, settings=ONE_NODE, cluster_class=CorrectClocks, **attributes):
    """Decorate a test whose first argument is a part with these attributes, on a healthy cluster."""

    def decorate(test):
        @wraps(test)
        def run_test(**arguments):
            run = SimRun(1, {"hosts": part_class})
            part = run.parts["hosts"]
            run.in_fault_phase = False
            run.sim = part.sim = cluster_class(1, settings)
            part.prepare()
            assert attributes.keys() <= vars(part).keys(), f"{part_class.__name__} lacks one of {list(attributes)}"
            vars(part).update(attributes)
            with part.overrides():
                assert run.wait(lambda: run.sim.map.version, 3000)
                part.start()
                run.sim.run(part.now_ms + 100)
                part.complete(part.new_host(), test(part, **arguments))
                part.check()

        run_test.__signature__ = signature(test).replace(parameters=list(signature(test).parameters.values())[1:])
        return run_test

    return decorate


@asynccontextmanager
async def outage(part):
    """Pause server1, which by default is the only node, during the block, and for longer than a timeout after it."""
    part.sim.nodes["server1"].pause()
    yield
    await asyncio.sleep(1.2 * part.timeout_s)
    part.sim.nodes["server1"].resume()
