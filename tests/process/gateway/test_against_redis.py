"""Send the same random commands to the gateway and to Redis, and compare every reply and the final data.

ZKVTEST_SEEDS sets the number of seeds.
"""

import os
import random

import msgpack
import pytest

from tests.process.gateway.grammar import GROUPS, normalized, random_request
from tests.support.gateway import RawClient

pytestmark = pytest.mark.process
ROUNDS = 60
READERS = {
    b"string": [b"get"],
    b"hash": [b"hgetall"],
    b"list": [b"lrange", b"0", b"-1"],
    b"set": [b"smembers"],
    b"zset": [b"zrange", b"0", b"-1", b"withscores"],
    b"stream": [b"xrange", b"-", b"+"],
}


def one_by_one(client, requests):
    return [client(*request) for request in requests], []


def in_pipeline(client, requests):
    return client.pipeline(requests), []


def in_multi(client, requests):
    *queued, replies = client.pipeline([[b"multi"], *requests, [b"exec"]])
    return (replies, queued) if isinstance(replies, list) else ([], [*queued, replies])


SCRIPT = """
local replies = {}
for index, request in ipairs(cmsgpack.unpack(ARGV[1])) do replies[index] = redis.pcall(unpack(request)) end
return replies
"""


def in_script(client, requests):
    return client("eval", SCRIPT, 0, msgpack.packb(requests, use_bin_type=False)), []


MODES = [one_by_one, in_pipeline, in_multi, in_script]


def outcome(client, mode, requests):
    replies, others = mode(client, requests)
    return [*map(normalized, requests, replies), *others]


def data_of(client):
    found = {}
    for key in client("keys", "*"):
        name, *arguments = READERS[client("type", key).value]
        found[key] = normalized([name, key, *arguments], client(name, key, *arguments)), client("ttl", key) >= 0
    return found


@pytest.mark.parametrize("seed", range(int(os.environ.get("ZKVTEST_SEEDS", "2"))))
@pytest.mark.parametrize("group", GROUPS)
def test_replies_and_data_equal_those_of_redis(gateway, ask, redis_port, group, seed):
    """Most commands are of one group. The others make keys of the wrong type."""
    rng = random.Random(f"{group} {seed}")
    gateway.orders_by_key = seed % 4 in (1, 2)
    with RawClient(redis_port) as redis:
        redis("flushall")
        for client in (ask, redis):
            client("hello", 2 + seed % 2)
        for _ in range(ROUNDS):
            groups = [group if rng.random() < 0.9 else rng.choice(list(GROUPS)) for _ in range(rng.randrange(1, 9))]
            requests = [random_request(rng, GROUPS[name].TEMPLATES) for name in groups]
            mode = rng.choice(MODES)
            assert outcome(ask, mode, requests) == outcome(redis, mode, requests), (mode.__name__, requests)
        assert data_of(ask) == data_of(redis)
