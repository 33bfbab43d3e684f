"""The former import path of the stress tester's edits of the shard map, which are now a part of the chaos test."""

from tests.chaos.churn import *  # noqa: F403
