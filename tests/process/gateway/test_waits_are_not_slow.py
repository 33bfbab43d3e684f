"""No kind of intended wait, of a Python client or of a Redis client, counts as a node's latency."""

import asyncio
from contextlib import ExitStack

import pytest

from tests.process.support import WAIT_S, eventually
from tests.support.gateway import RawClient
from zkv import AsyncClient, TimedOut
from zkv.monitor.rates import combine_rates, rates_between
from zkv.runtime.client.admin_link import AdminLink

pytestmark = pytest.mark.process

HELD_S = 1.2
"""Longer than a node holds a shared poll."""
COMMANDS = [
    "BLPOP list 1",
    "BLMOVE source target LEFT RIGHT 1",
    "BZPOPMIN ranks 1",
    "XREAD BLOCK 1000 STREAMS log $",
    "XREADGROUP GROUP redis worker BLOCK 1000 STREAMS log >",
    "SUBSCRIBE news",
    "PSUBSCRIBE news*",
]


async def wait_in_every_way(cluster, kv):
    async with (
        AsyncClient(cluster.manager, namespace=kv.namespace, timeout_s=WAIT_S) as client,
        client.mirror("config:"),
        client.watch("watched:") as watch,
        client.stream("log").follow() as follower,
    ):
        group = await client.stream("log").group("python")
        results = await asyncio.gather(
            client.lock("leader").acquire(timeout_s=HELD_S),
            asyncio.to_thread(lambda: kv.lock("leader").acquire(timeout_s=HELD_S)),  # on another connection
            client.queue("jobs").take(timeout_s=HELD_S),
            client.deque("deque").pop(timeout_s=HELD_S),
            client.sorted_set("scores").pop_min(timeout_s=HELD_S),
            client.stream("log").read(timeout_s=HELD_S),
            client.wait_any([client.deque("a"), client.deque("b")], timeout_s=HELD_S),
            client.wait_for_change("key", timeout_s=HELD_S),
            *(wait(timeout_s=HELD_S) for wait in (group.take, watch.poll, follower.poll)),
            client.wait("key", timeout_s=HELD_S),
            return_exceptions=True,
        )
        assert [result for result in results if result and not isinstance(result, TimedOut | IndexError)] == []


def test_no_kind_of_wait_counts_as_latency(cluster, gateway, kv):
    kv.put("zkv:lock:leader", ["another process", 3600.0])
    kv.stream("log").group("redis")

    def has_no_slow_request():
        with AdminLink(cluster.manager) as link, ExitStack() as clients:
            before = link.timings(cluster.status())
            for command in COMMANDS:
                clients.enter_context(RawClient(gateway.port)).send(*command.split())
            asyncio.run(wait_in_every_way(cluster, kv))
            after = link.timings(cluster.status())
        rates = (rate for boot in after for rate in rates_between(before[boot], after[boot]).values())
        return combine_rates(rates).percentile_ms(1) <= 200

    # A stall of the machine spoils one round, whereas a wait that is counted spoils all.
    eventually(has_no_slow_request, "a round of waits has no slow request")
