"""Today's locks and cached functions share a cluster with a client of release af4916d."""

import ast
import os
import subprocess
import sys
from contextlib import suppress

import pytest

from tests.compat.releases import extract, is_available
from tests.process.support import eventually
from zkv import LocalCluster, LockLost, TimedOut

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not is_available("af4916d"), reason="needs git history and click 8.4"),
]

INTERPRETER = """
import sys, zkv
assert zkv.__file__.startswith(sys.argv[2])
kv = zkv.Client(sys.argv[1], timeout_s=60)
for line in sys.stdin:
    try:
        print(repr(eval(line)), flush=True)
    except zkv.ZkvError as error:
        print(repr(type(error).__name__), flush=True)
"""


@pytest.fixture
def clients(tmp_path):
    """Yield today's client, and a function that evaluates an expression in a process of the release."""
    source = str(extract("af4916d", tmp_path / "release"))
    with LocalCluster(1, 1, shards=4) as cluster, cluster.client(timeout_s=60) as kv:
        command = [sys.executable, "-P", "-c", INTERPRETER, cluster.manager, source]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": source}, **pipes) as process:

            def old(expression):
                print(expression, file=process.stdin, flush=True)
                return ast.literal_eval(process.stdout.readline())

            yield kv, old


def attempt(kv, name):
    with suppress(TimedOut):
        return kv.lock(name, ttl_s=600).acquire(0)


def test_lock_excludes_the_other_release_in_both_directions(clients):
    kv, old = clients
    with kv.lock("job", ttl_s=600) as lock:
        token = lock.token
        assert old("kv.lock('job', 0.01).acquire(0.1)") == "TimedOut"
    old_token = old("(lock := kv.lock('job', 600)).acquire(0)")
    for _ in range(3):
        version = kv.entry("zkv:lock:job").version
        assert attempt(kv, "job") is None
        assert kv.entry("zkv:lock:job").version == version
        kv.touch("zkv:held:job", 60)  # makes the stamp of the version before the renewal very old
        assert old("lock.renew()") is None
    assert old("lock.release()") is None
    assert attempt(kv, "job") > old_token > token


def test_lock_of_a_silent_holder_is_taken_over_in_both_directions(clients):
    kv, old = clients
    old_token = old("(lock := kv.lock('old', 0.3)).acquire(0)")
    assert eventually(lambda: attempt(kv, "old"), "single attempts get the lock") > old_token
    assert old("lock.renew()") == "LockLost"
    lock = kv.lock("new", ttl_s=0.1)
    assert lock.acquire() < old("kv.lock('new', 600).acquire(60)")
    assert attempt(kv, "new") is None
    with pytest.raises(LockLost):
        lock.renew()


def test_cached_finds_old_results_only_under_unambiguous_keys(clients):
    kv, old = clients
    function = kv.cached(600, name="f")(lambda z, a=1, **named: "new")
    old("bool(function := kv.cached(600, name='f')(lambda z, a=1, **named: 'old'))")
    for arguments in (
        "None",
        "[1, 2.5, b'x', (True,)], a={'k': {3, 4}}",
        "1, only=2",
        "__import__('collections').OrderedDict(b=1, a=2)",
        "__import__('datetime').datetime.fromisoformat('2026-01-01T00:00+02:00')",
        "__import__('decimal').Decimal('1.0'), __import__('http').HTTPStatus.OK",
        "__import__('uuid').UUID(int=1), __import__('numpy').arange(3)",
    ):
        assert old(f"function({arguments})") == eval(f"function({arguments})", {"function": function}) == "old"
    assert old("function(1, y=1, x=2), function({'y': 1, 'x': 2})") == ("old", "old")
    assert (function(1, x=2, y=1), function({"x": 2, "y": 1})) == ("new", "new")
