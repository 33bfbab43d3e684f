"""A pytest plugin that gives the clusters of tests five nodes and spread shards, unless a test asks for others.

A user's small cluster gets joint shards (`zkv.launcher.layout`). Most tests use small clusters only because they start
quickly, and would then no longer cover calls across shards. The marker `default_layout` gives a test the user's
defaults. It does not affect the fixtures of a wider scope than the test.

This applies only to the test's own process. A test that runs `zkv start` or a program must name the shards there.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from zkv.core.settings import ClusterSettings
from zkv.launcher import layout

_USUAL = {"default_nodes": layout.default_nodes, "gets_joint_shards": layout.gets_joint_shards}


@pytest.fixture(scope="session", autouse=True)
def _many_shards() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(layout, "default_nodes", lambda **options: ClusterSettings().nodes)
        patch.setattr(layout, "gets_joint_shards", lambda spec: False)
        yield


@pytest.fixture(autouse=True)
def _default_layout(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if request.node.get_closest_marker("default_layout"):
            for name, function in _USUAL.items():
                patch.setattr(layout, name, function)
        yield
