"""The keys that may exceed a limit are those of workers, and not those to which producers add jobs."""

import pytest

from zkv.core.limits import HALF_EXCESS, WHOLE_EXCESS
from zkv.core.namespaces import prefix_of
from zkv.runtime.library_keys import excess_of


@pytest.mark.parametrize(
    "name",
    [
        "kombu:exchange:celery.pidbox",
        "shop:unacked_index",
        "_kombu.binding.celeryev",
        "rq:worker:1f",
        "rq:clean_started_registry:default",
        "rq:clean_groups",
        "rq:queue:default:intermediate",
        "arq:in-progress:1f",
        "arq:queue:health-check",
        "bull:mail:active",
        "bull:mail:17:lock",
        "dramatiq:__acks__.1f.default",
        "huey.schedule.shop",
    ],
)
def test_bookkeeping_of_workers_is_recognised(name):
    assert excess_of(prefix_of("{redis}") + name) == WHOLE_EXCESS


@pytest.mark.parametrize("name", ["celery-task-meta-1f", "zkv:queue:kombu.celeryev.1f:0", "huey.results.shop"])
def test_keys_that_accumulate_get_half_of_the_excess(name):
    assert excess_of(prefix_of("{redis}") + name) == HALF_EXCESS


@pytest.mark.parametrize(
    "name",
    [
        "celery",
        "zkv:queue:kombu.celery:0",
        "rq:queues",
        "rq:queue:default",
        "rq:job:1f",
        "arq:job:1f",
        "arq:queue",
        "bull:mail:wait",
        "bull:mail:17",
        "dramatiq:__heartbeats__",
        "huey.redis.shop",
    ],
)
def test_keys_of_producers_are_not(name):
    assert excess_of(prefix_of("{redis}") + name) == 0
