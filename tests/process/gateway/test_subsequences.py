"""LCS on long strings. `test_against_redis` compares the short ones with Redis."""

import random

import pytest

from tests.support.gateway import RawClient, error_of
from zkv.gateway.limits import COMPARED_BYTES

pytestmark = pytest.mark.process


@pytest.mark.parametrize("lengths", [(COMPARED_BYTES, 300), (64, COMPARED_BYTES), (999, 1000)])
def test_long_strings_have_the_matches_of_redis(ask, redis_port, lengths):
    rng = random.Random(1)
    first, second = (bytes(rng.choices(b"acgt", k=length)) for length in lengths)
    requests = [["mset", "a", first, "b", second], ["lcs", "a", "b"], ["lcs", "a", "b", "idx", "withmatchlen"]]
    with RawClient(redis_port) as redis:
        assert ask.pipeline(requests) == redis.pipeline(requests)


def test_string_beyond_the_limit_is_refused(ask):
    ask("mset", "a", "x", "b", "x" * (COMPARED_BYTES + 1))
    assert "at most 8,192 bytes" in error_of(ask("lcs", "a", "b"))
