"""The health in the title of the web page."""

import pytest

from zkv.monitor.observer import View
from zkv.monitor.web import charts


@pytest.mark.parametrize(("unserved", "health"), [(None, "no manager"), ([], "no manager"), ([3], "unavailable")])
def test_health_without_a_manager_follows_the_nodes_and_not_the_last_status(unserved, health):
    view = View(status={"health": "healthy"}, is_fresh=False, unserved_shards=unserved)
    assert charts.health_of(view) == health
    assert charts.icon(health) in charts.headline(view)
    assert charts.icon(health) != charts.icon("no such state")
