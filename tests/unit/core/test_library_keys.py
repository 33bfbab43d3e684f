"""The keys that may exceed a quota are those of workers, and not those to which producers add jobs."""

import pytest

from zkv.core.library_keys import is_worker_key
from zkv.core.namespaces import prefix_of


@pytest.mark.parametrize(
    "name",
    [
        "kombu:exchange:celery.pidbox",
        "shop:unacked_index",
        "_kombu.binding.celeryev",
        "zkv:queue:kombu.celeryev.1f:0",
        "rq:worker:1f",
        "rq:clean_started_registry:default",
        "rq:clean_groups",
    ],
)
def test_bookkeeping_of_workers_is_recognised(name):
    assert is_worker_key(prefix_of("{redis}") + name)


@pytest.mark.parametrize("name", ["celery", "zkv:queue:kombu.celery:0", "rq:queues", "rq:queue:default", "rq:job:1f"])
def test_keys_of_producers_are_not(name):
    assert not is_worker_key(prefix_of("{redis}") + name)
