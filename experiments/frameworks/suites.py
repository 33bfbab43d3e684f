"""Run the frameworks' own test suites against zkv's integrations.

The script downloads the source package of each installed framework into a temporary directory and runs its backend
tests against a cluster of three nodes. Celery's tests are slow, and need a Redis server for their own bookkeeping.

\b
    pip install pytest-timeout pytest-xprocess itsdangerous redis    # besides the extra `dev`, and redis-server
    python experiments/frameworks/suites.py
    python experiments/frameworks/suites.py django kombu

Exit status 1 if a test fails for a reason that is not listed in `KNOWN`.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import tarfile
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from importlib.metadata import version
from pathlib import Path
from typing import Final, NamedTuple
from xml.etree import ElementTree

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from experiments.shared.record import experiment, record
from zkv import LocalCluster

# Each of these is a test module that runs a framework's tests on zkv. ZKV_MANAGER names the cluster.
DJANGO: Final = """
import django
from django.conf import settings
ours = {"BACKEND": "zkv.integrations.django.ZkvCache"}
settings.configure(
    CACHES={"default": ours}, SECRET_KEY="tests", USE_TZ=False, ALLOWED_HOSTS=["*"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["django.contrib.sessions", "cache", "sessions_tests"],
)
django.setup()
from django import db, test
from cache import tests as caching
from sessions_tests import tests as sessions
from zkv.integrations.django import SessionStore
db.connection.creation.create_test_db(verbosity=0)

@test.override_settings(CACHES=caching.caches_setting_for_tests(ours, exclude=caching.redis_excluded_caches))
class TestCache(caching.BaseCacheTests, test.TestCase): pass
class TestSessions(sessions.SessionTestsMixin, test.SimpleTestCase): backend = SessionStore
class TestTheirSessionsInOurCache(sessions.CacheSessionTests): pass
"""
STARLETTE: Final = """
from tests.middleware import test_session as theirs
from zkv import AsyncClient
from zkv.integrations.starlette import SessionMiddleware
theirs.SessionMiddleware = lambda app, **options: SessionMiddleware(app, AsyncClient(), **options)
globals().update(
    (name, test) for name, test in vars(theirs).items()
    if name.startswith("test_") and "SessionMiddleware" in test.__code__.co_names
)
"""
CACHELIB: Final = """
import pytest, clear, common, delete_many_with_prefix as many, has, serializer
from zkv.integrations.cachelib import ZkvCache

class TestCache(
    common.CommonTests, clear.ClearTests, has.HasTests, many.DeleteManyWithPrefixTests, serializer.SerializerTests
):
    @pytest.fixture(autouse=True)
    def empty(self, key_prefix):
        self.cache_factory = lambda **options: ZkvCache(**{"key_prefix": key_prefix, **options})
        self.cache_factory().clear()
"""
DOGPILE: Final = """
from dogpile.testing import fixtures
class TestBackend(fixtures._GenericBackendTestSuite): backend, config_args = "zkv", {"arguments": {"ttl_s": 600}}
class TestSerializer(fixtures._GenericSerializerTestSuite, TestBackend): pass
class TestMutex(fixtures._GenericMutexTestSuite): backend = "zkv"
"""
KOMBU: Final = """
import kombu, pytest, zkv.integrations.kombu
from t.integration import common

@pytest.fixture
def connection(): return kombu.Connection("zkv://")
@pytest.fixture
def invalid_connection(): return kombu.Connection("zkv://127.0.0.1:1")
@pytest.fixture
def failover_connection(): return kombu.Connection("zkv://127.0.0.1:1;zkv://")
@pytest.fixture(autouse=True)
def empty(connection): connection.clone().transport.kv.flush("")

class TestBasics(common.BasicFunctionality): pass
class TestExchanges(common.BaseExchangeTypes): pass
class TestTimeToLive(common.BaseTimeToLive): pass
class TestPriority(common.BasePriority): pass
class TestMessage(common.BaseMessage): pass
class TestEventLoop(common.BaseEventLoop): pass
class TestFailover(common.BaseFailover): pass
"""
CELERY: Final = """
import zkv.integrations.kombu
from t.integration.test_{} import *
"""


class Suite(NamedTuple):
    package: str
    folder: str
    module: str
    only: str = ""
    """For pytest's -k, so that parts can run side by side."""


SUITES: Final = {
    "django": Suite("django", "tests", DJANGO),
    "starlette": Suite("starlette", "tests", STARLETTE),
    "cachelib": Suite("cachelib", "tests", CACHELIB),
    "dogpile": Suite("dogpile.cache", "tests", DOGPILE),
    "kombu": Suite("kombu", "t/integration", KOMBU),
    "celery-tasks": Suite("celery", "t/integration", CELERY.format("tasks")),
    "celery-inspect": Suite("celery", "t/integration", CELERY.format("inspect")),
    "celery-chords": Suite("celery", "t/integration", CELERY.format("canvas"), "test_chord"),
    "celery-chains": Suite("celery", "t/integration", CELERY.format("canvas"), "test_chain and not test_chord"),
    "celery-canvas": Suite("celery", "t/integration", CELERY.format("canvas"), "not test_chain and not test_chord"),
}
KNOWN: Final = {
    r"msg_duplication|error_propagates_from_chord ": "Celery expects it to fail with Redis, too",
    r"test_revoked.*NoneType": "a worker does not answer inspect while a task waits for its pool",
    r"headers_no_match IndexError": "waits a second for the worker, which the failed test before leaves busy",
    r"test_trace_log_arguments": "gives a line of the log 10 ms; under load it fails with Redis, too",
    r"switches_to_alternate_url": "looks at Connection.port, which is not set, as a URL may name many managers",
    r"arbitrary_arg": "unknown arguments are refused, so that a misspelt secret is noticed",
    r"TestTimeToLive": "messages do not expire in the broker, as with Redis",
    r"TestPriority.*IndexError": "expects three messages of one drain_events, which hands out one, as with Redis",
    r"TestEventLoop": "the transport blocks: it does not register with the event loop of kombu",
}
"""A pattern for the name of a test and its error -> why it fails."""


def source_of(package: str, directory: Path) -> Path:
    pip = [sys.executable, "-m", "pip", "download", "-qq", "--no-deps", "--no-binary", package]
    subprocess.run([*pip, f"{package}=={version(package)}"], cwd=directory, check=True)
    with tarfile.open(next(directory.glob("*.tar.gz"))) as archive:
        archive.extractall(directory, filter="data")
    return next(path for path in directory.iterdir() if path.is_dir())


@contextmanager
def redis_port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            yield port
        finally:
            server.kill()


def cases_of(suite: Suite) -> list[ElementTree.Element]:
    """Run the tests, and return pytest's report of each."""
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalCluster(nodes=3, replicas=2, shards=16) as cluster,
        redis_port() if suite.package == "celery" else nullcontext(0) as port,
    ):
        source = source_of(suite.package, Path(directory))
        file = source / suite.folder / "test_zkv.py"
        file.write_text(suite.module)
        (source / "zkv.ini").write_text("[pytest]\npython_classes = Test test_\ntimeout = 120\n")
        ours = {
            "ZKV_MANAGER": cluster.manager,
            "TEST_BROKER": "zkv://",
            "TEST_BACKEND": "zkv://",
            "WORKER_LOGLEVEL": "INFO",
            "REDIS_PORT": str(port),
        }
        options = ["-c", "zkv.ini", "-v", "--tb=short", "--show-capture=no", "--disable-warnings", "--junitxml=zkv.xml"]
        options += ["-k", suite.only] + ["-p", "celery.contrib.pytest"] * (suite.package == "celery")
        subprocess.run([sys.executable, "-m", "pytest", *options, file], cwd=source, env=os.environ | ours, check=False)
        return list(ElementTree.parse(source / "zkv.xml").iter("testcase"))


@experiment(__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(SUITES)))
def main(names: tuple[str, ...]) -> None:
    unexplained = 0
    for name in names or SUITES:
        passed, failed, skipped = 0, {}, Counter[str]()
        for case in cases_of(SUITES[name]):
            test = f"{case.get('classname', '').rpartition('.')[2]}.{case.get('name')}"
            if errors := [*case.iter("failure"), *case.iter("error")]:
                error = errors[0].get("message", "")[:200]
                why = next((why for known, why in KNOWN.items() if re.search(known, f"{test} {error}")), None)
                failed[test] = why or f"unexplained: {error}"
                unexplained += why is None
            elif (skip := case.find("skipped")) is not None:
                skipped[skip.get("message", "")] += 1
            else:
                passed += 1
        print(f"{name}: {passed} passed, {len(failed)} failed, {skipped.total()} skipped or expected to fail")
        for test, why in failed.items():
            print(f"  {test}: {why}")
        record(
            "suites",
            key=("suite",),
            suite=name,
            version=version(SUITES[name].package),
            passed=passed,
            failed=failed,
            skipped=skipped,
        )
    sys.exit(unexplained > 0)


if __name__ == "__main__":
    main()
