"""A short run of `experiments/gateway/workers.py`, with an outage that is longer than the deadline of a command."""

import pytest

from experiments.gateway import workers
from tests.support.processes import Children
from zkv.gateway import limits

pytestmark = pytest.mark.process
JOBS = 12


@pytest.mark.parametrize("library", ["celery", "rq"])
def test_worker_survives_a_pause_of_the_cluster(library):
    with Children() as children, workers.gateway_server(children, nodes=1) as server:
        trial = workers.Trial(children, workers.LIBRARIES[library], workers.environment_for(server.url, producers=2))
        result = trial.run(JOBS, server.outages["pause"](), limits.DEADLINE_S + 2)
    assert (result["worker_exits"], result["worker_hangs"], result["lost"], result["accepted"]) == (0, 0, 0, JOBS)
