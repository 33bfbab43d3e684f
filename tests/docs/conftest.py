"""Some of these tests start real processes, so they share the fixtures of tests/process."""

from tests.process.conftest import local_cluster, nothing_is_left

__all__ = ["local_cluster", "nothing_is_left"]
