"""The classes of zkv keep the names under which the releases have stored them, wherever their modules move."""

import dataclasses
import os
import subprocess
import sys
from enum import Enum

import pytest

import zkv
from tests.compat.releases import LAST, ROOT, is_available, source_of
from zkv.values.names import class_of, stored_name

pytestmark = pytest.mark.every_commit

BEFORE_THE_MOVES = "94eaf29e"
"""Release 0.7, whose pickles name modules that no longer exist."""
STORED_NAMES = {
    "zkv.client.events:Event",
    "zkv.client.recipes.queues.causes:JobError",
    "zkv.client.recipes.queues.job:JobStatus",
    "zkv.client.results:CallReport",
    "zkv.client.results:CollectionInfo",
    "zkv.client.results:DeleteResult",
    "zkv.client.results:Entry",
    "zkv.client.results:PutResult",
    "zkv.client.streams.ids:StreamEntry",
    "zkv.client.streams.ids:StreamId",
}
"""Add the name of a new class, and never change one. A class that moves needs a row in `moved_classes.py`."""
VALUES = """
import sys, zkv
from zkv.codecs import PickleCodec
from zkv.core.protocol import wire
from zkv.values import TYPED

if zkv.__version__ == "0.7.0":
    from zkv.client.recipes.cache_keys import digest_of_value
else:
    from zkv.client.caching.cache_keys import digest_of_value

status = zkv.JobStatus("id", {"page": 1}, "dead", 0, 5, 0.0)
status.error = zkv.JobError("KeyError", "page", "Traceback")
values = [
    status,
    status.error,
    zkv.CallReport("get", 1, 0.5, 0, ""),
    zkv.CollectionInfo("deque", 3),
    zkv.DeleteResult(True, 7, "server1"),
    zkv.Entry("key", "value", 7, "server1"),
    zkv.Event("put", "key", "value", 7),
    zkv.PutResult(7, "server1"),
    zkv.StreamEntry("5-9", "value"),
]
"""
WRITE = """
print(wire.pack(TYPED.encode(values)).hex())
print(digest_of_value(values))
print(PickleCodec().encode([values, zkv.WorkQueue, zkv.Lock, zkv.Mirror, zkv.Map]).hex())
"""
READ = """
pickled, *classes = PickleCodec().decode(bytes.fromhex(sys.argv[2]))
assert classes == [zkv.WorkQueue, zkv.Lock, zkv.Mirror, zkv.Map]
for read in (TYPED.decode(wire.unpack(bytes.fromhex(sys.argv[1]))), pickled):
    assert read == values
    assert list(map(type, read)) == list(map(type, values))
    assert type(read[0].error) is zkv.JobError
"""


def run(source, program, *arguments):
    command = [sys.executable, "-c", VALUES + program, *arguments]
    environment = os.environ | {"PYTHONPATH": str(source)}
    return subprocess.check_output(command, cwd=source, env=environment, text=True, timeout=60).split()


def written_by(release):
    if not is_available(release):
        pytest.skip("the release is not available")
    return run(source_of(release), WRITE)


def is_stored_by_name(kind):
    return dataclasses.is_dataclass(kind) or issubclass(kind, tuple | list | dict | set | str | bytes | int | Enum)


def test_public_classes_keep_their_stored_names():
    public = [getattr(zkv, name) for name in zkv.__all__]
    storable = {kind for kind in public if isinstance(kind, type) and is_stored_by_name(kind)}
    assert set(map(stored_name, storable)) == STORED_NAMES
    assert set(map(class_of, STORED_NAMES)) == storable


@pytest.mark.parametrize("release", [BEFORE_THE_MOVES, LAST])
def test_values_pickles_and_keys_of_cached_functions_of_a_release_stay_valid(release):
    value, cache_key, pickled = written_by(release)
    run(ROOT, READ, value, pickled)
    assert run(ROOT, WRITE)[1] == cache_key


@pytest.mark.skipif(not is_available(LAST), reason="the release is not available")
def test_last_release_reads_todays_values_and_pickles():
    value, _, pickled = run(ROOT, WRITE)
    run(source_of(LAST), READ, value, pickled)
