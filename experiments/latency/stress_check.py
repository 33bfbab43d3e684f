"""The former import path of the stress tester's check, which is now a part of the chaos test."""

from tests.chaos.register_check import *  # noqa: F403
