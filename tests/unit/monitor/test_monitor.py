"""Times as nodes keep them, and what is made of them and of events."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import pytest

from tests.scenario.managed_cluster import Town
from zkv.core.node.latency_stats import SLOWEST, LatencyStats
from zkv.core.operations import GET, PUT, WATCH
from zkv.core.protocol import wire
from zkv.monitor.rates import combine_rates, rates_between
from zkv.monitor.summaries import Summarizer
from zkv.web import charts


def test_times_are_kept_by_request_and_the_slowest_for_some_minutes() -> None:
    timings = LatencyStats()
    before = deepcopy(timings.report(0)) | {"clock_ms": 0}
    timings.replied = [(GET, 10, "quick", 998.5, 998.5, None)] * 98
    timings.replied += [(PUT, 1, b"slow", 700, 800, None), (WATCH, 64, "", 0, 0, None)]
    timings.replied += [(bytes((GET, PUT, PUT)), 3, "k", 900, 900, bytearray((0, wire.BUSY, wire.UNMET)))]
    timings.record_sent(1000)
    after: dict[str, Any] = timings.report(2000) | {"clock_ms": 2000}
    assert (after["operations"], after["refusals"]) == ({"get": 981, "put": 3}, {"busy": 1})
    assert (after["waits"][-1], after["commits"][-1], len(after["slow"])) == (100, 300, SLOWEST)
    assert [*after["slow"][0].values()] == [300, 100, 1000, "put", 1, "b'slow'"]
    rate = combine_rates(rates_between(before, after).values())
    assert (rate.per_s, rate.percentile_ms(0.5), rate.percentile_ms(0.99)) == (492, 1.51, 100)
    assert combine_rates(rates_between(after, after).values()).percentile_ms(0.5) is None
    assert timings.report(302_000)["slow"] == []


@pytest.mark.parametrize(("how", "least_ms", "most_ms"), [("died", 0, 100), ("fell silent", 800, 999)])
def test_the_story_of_a_failure(how: str, least_ms: int, most_ms: int) -> None:
    town, story, said = Town(nodes=4, replicas=3, shards=16), Summarizer(), []
    town.form()
    town.crash_node("server4") if how == "died" else town.nodes["server4"].pause()
    manager, told = town.manager.core, 0
    for _ in range(100):
        town.advance(20)
        for event in manager.log.after(told, 1000):
            story.add_event(event)
        told = manager.log.last
        said.append(story.summarize(manager.status(), manager.log.wall_ms))
    assert f"server4 {how} 1 s ago; its keys are served; 0 of 12 copies made anew" in said
    assert said[-1] == "healthy: three copies of everything"
    failure = next(one for one in story.timeline if one.kind in ("death", "down"))
    assert (
        least_ms
        <= int(failure.write_impact.removeprefix("writes interrupted for about ").removesuffix(" ms"))
        <= most_ms
    )

    status: dict[str, Any] = manager.status()
    status["nodes"][0] |= {"zone": "<script>", "host": '"><script>'}
    assert "<script>" not in charts.nodes(status, charts.shard_strips(manager.map))


def test_a_suspicion_that_has_passed_is_no_part_of_a_later_interruption() -> None:
    story = Summarizer()
    for kind, time_ms in (("suspect", 10_000), ("death", 15_000), ("takeover", 15_020)):
        story.add_event(
            {"kind": kind, "time_ms": time_ms, "node": "a", "text": "", "silence_ms": 400, "duration_ms": 10}
        )
    assert story.timeline[-1].write_impact == "writes interrupted for about 20 ms"
