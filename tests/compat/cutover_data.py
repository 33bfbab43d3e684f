"""Moves some keys from Redis and back for `write_fixtures`, which leaves the records of both moves in the cluster.

Never change a value here, because the committed fixtures contain it.
"""

import json
import subprocess
from contextlib import contextmanager

import redis

from tests.compat.support import cli, command_line
from tests.process.transfer.support import start_redis
from tests.support.processes import Children, free_ports

NAMESPACE = "redis"
PATTERN = "user:*"
"""The keys that have moved to zkv."""
RETURNED = "user:1"
"""The prefix of those that have gone back to Redis."""
MOVED = {"user:1": "ada", "user:2": "alan"}


@contextmanager
def redis_server():
    """Yield the URL and a client of an empty Redis."""
    (port,) = free_ports(1)
    with Children() as children:
        start_redis(children, port)
        with redis.Redis("127.0.0.1", port, protocol=2, decode_responses=True) as source:
            yield f"redis://127.0.0.1:{port}", source


def store(*flags):
    """Make the cutover and the export back. `flags` select the cluster."""
    with redis_server() as (url, source):
        source.mset(MOVED | {"invoice:1": "stays"})
        line = command_line("client", "import", url, "--follow", "--json", "--match", PATTERN, "--namespace", NAMESPACE)
        with subprocess.Popen([*line, *flags], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as follower:
            for event in map(json.loads, follower.stdout):
                if event.get("phase") == "following":
                    break
            follower.terminate()
            follower.communicate()
        assert follower.returncode == 0
        cli("client", "export", url, "--prefix", RETURNED, "--namespace", NAMESPACE, "--yes", *flags)
