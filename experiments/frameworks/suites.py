"""Run the frameworks' own test suites against zkv's integrations.

The script downloads the source package of each installed framework into a temporary directory and runs its backend
tests against a cluster of three nodes. Celery's tests are slow, and need a Redis server for their own bookkeeping.
Those that Celery runs only with Redis are included. If a test of Celery or kombu fails, it is repeated on Redis.

\b
    pip install pytest-timeout pytest-xprocess pytest-rerunfailures itsdangerous cryptography  # besides the extra `dev`
    python experiments/frameworks/suites.py
    python experiments/frameworks/suites.py django kombu

Exit status 1 if a test fails on zkv alone, for a reason that is not listed in `KNOWN`.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tarfile
from collections import Counter
from collections.abc import Iterable, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Final, NamedTuple
from xml.etree import ElementTree
from xml.etree.ElementTree import Element

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from experiments.shared.progress import announced, steps
from experiments.shared.redis_servers import start_redis
from tests.support.processes import Children
from zkv import LocalCluster
from zkv.launcher.ports import HOST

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
import os, socket, kombu, pytest, zkv.integrations.kombu
from t.integration import common

URL, closed_port = os.environ["TEST_BROKER"], socket.socket()
closed_port.bind(("127.0.0.1", 0))
CLOSED = f"{URL.partition(':')[0]}://127.0.0.1:{closed_port.getsockname()[1]}"

@pytest.fixture(params=["", "prefix:"])
def connection(request):
    return kombu.Connection(URL, transport_options={"global_keyprefix": request.param, "highest_priority": 9})
@pytest.fixture
def invalid_connection(): return kombu.Connection(CLOSED)
@pytest.fixture
def failover_connection(): return kombu.Connection(f"{CLOSED};{URL}")
@pytest.fixture(autouse=True)
def empty():
    with kombu.Connection(URL) as connection:
        connection.transport.kv.flush("") if URL.startswith("zkv") else connection.channel().client.flushall()

class TestBasics(common.BasicFunctionality): pass
class TestExchanges(common.BaseExchangeTypes): pass
class TestTimeToLive(common.BaseTimeToLive): pass
class TestPriority(common.BasePriority): PRIORITY_ORDER = "asc" if URL.startswith("zkv") else "desc"
class TestMessage(common.BaseMessage): pass
class TestEventLoop(common.BaseEventLoop): pass
class TestFailover(common.BaseFailover): pass
"""
CELERY_SETTINGS: Final = """
import pytest

@pytest.fixture(scope="session")
def celery_config(celery_config):
    options = celery_config.get("broker_transport_options", {}) | {"highest_priority": 9}
    return celery_config | {"broker_transport_options": options}
"""
CELERY_OTHERS: Final = ("inspect", "group_chains", "serialization", "security")
"""Celery's remaining modules use no broker, or are about one particular backend or Redis's sockets."""
ONLY_REDIS: Final = re.compile(r"""(?<=\.startswith\()(['"]redis(://)?['"]|\('redis', 'rpc'\))""")
"""The conditions on which Celery runs a test only with Redis, or expects it to fail there. zkv is added to them."""


def celery_tests(*modules: str) -> str:
    """Return a test module that has the tests of the given modules of Celery."""
    return "".join(f"from t.integration.test_{module} import *\n" for module in modules) + CELERY_SETTINGS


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
    "celery-tasks": Suite("celery", "t/integration", celery_tests("tasks")),
    "celery-chords": Suite("celery", "t/integration", celery_tests("canvas"), "test_chord"),
    "celery-chains": Suite("celery", "t/integration", celery_tests("canvas"), "test_chain and not test_chord"),
    "celery-canvas": Suite("celery", "t/integration", celery_tests("canvas"), "not test_chain and not test_chord"),
    "celery-others": Suite("celery", "t/integration", celery_tests(*CELERY_OTHERS)),
}
KNOWN: Final = {
    r"arbitrary_arg": "unknown arguments are refused, so that a misspelt secret is noticed",
    r"switches_to_alternate_url": "looks at Connection.port, which is not set, because a URL can name many managers",
    r"cancels_subscription": "looks for a Pub/Sub channel on the Redis server",
    r"test_chord_on_error ": "reads the parts of the chord from the Redis server",
}
"""A pattern for the name of a test and its error -> why it fails."""


def source_of(package: str, directory: Path) -> Path:
    pip = [sys.executable, "-m", "pip", "download", "-qq", "--no-deps", "--no-binary", package]
    subprocess.run([*pip, f"{package}=={version(package)}"], cwd=directory, check=True)
    with tarfile.open(next(directory.glob("*.tar.gz"))) as archive:
        archive.extractall(directory, filter="data")
    return next(path for path in directory.iterdir() if path.is_dir())


def run_tests(suite: Suite, source: Path, variables: dict[str, str], only: Sequence[str] = ()) -> list[Element]:
    """Run the tests of a suite, or `only` those with the given ids, and return pytest's report of each."""
    file = f"{suite.folder}/test_zkv.py"
    options = ["-c", "zkv.ini", "-v", "--tb=short", "--show-capture=no", "--disable-warnings", "--junitxml=zkv.xml"]
    options += ["-k", suite.only] + ["-p", "celery.contrib.pytest"] * (suite.package == "celery")
    tests = [f"{file}::{test}" for test in only] or [file]
    subprocess.run([sys.executable, "-m", "pytest", *options, *tests], cwd=source, env=variables, check=False)
    return list(ElementTree.parse(source / "zkv.xml").iter("testcase"))


def id_of(case: Element) -> str:
    owner = case.get("classname", "").partition("test_zkv")[2].lstrip(".")
    return f"{owner}::{case.get('name')}".removeprefix("::")


def errors_in(cases: Iterable[Element]) -> dict[str, str]:
    """Return the first error of each test that failed, by its id."""
    errors = ((case, [*case.iter("failure"), *case.iter("error")]) for case in cases)
    return {id_of(case): found[0].get("message", "")[:200] for case, found in errors if found}


def run_suite(suite: Suite) -> tuple[list[Element], set[str]]:
    """Run a suite on zkv. Return the report of each test, and the ids of the failed tests that fail on Redis too."""
    with Children() as children, LocalCluster(nodes=3, replicas=2, shards=16) as cluster:
        source = source_of(suite.package, children.directory)
        (source / suite.folder / "test_zkv.py").write_text(suite.module)
        (source / "zkv.ini").write_text("[pytest]\npython_classes = Test test_\ntimeout = 300\n")
        variables = os.environ | {"ZKV_MANAGER": cluster.manager}
        if suite.package not in ("celery", "kombu"):
            return run_tests(suite, source, variables), set()
        for file in (source / suite.folder).glob("test_*.py"):
            file.write_text(ONLY_REDIS.sub("('redis', 'zkv')", file.read_text()))
        port = start_redis(children)
        variables |= {"WORKER_LOGLEVEL": "INFO", "REDIS_HOST": HOST, "REDIS_PORT": str(port)}

        def run_on(url: str, only: Sequence[str] = ()) -> list[Element]:
            return run_tests(suite, source, variables | {"TEST_BROKER": url, "TEST_BACKEND": url}, only)

        cases = run_on(cluster.manager.replace("tcp://", "zkv://"))
        failed = list(errors_in(cases))
        return cases, set(errors_in(run_on(f"redis://{HOST}:{port}", failed)) if failed else ())


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(SUITES)))
@announced(1800)
def main(names: tuple[str, ...]) -> None:
    unexplained = 0
    for name in steps("suite", names or SUITES):
        cases, fail_on_redis = run_suite(SUITES[name])
        errors = errors_in(cases)
        skipped = {id_of(case): skip.get("message") for case in cases if (skip := case.find("skipped")) is not None}
        passed = {id_of(case) for case in cases} - errors.keys() - skipped.keys()
        print(f"{name}: {len(passed)} passed, {len(errors)} failed, {len(skipped)} skipped or expected to fail")
        for test, error in errors.items():
            known = (why for pattern, why in KNOWN.items() if re.search(pattern, f"{test} {error}"))
            why = "fails on Redis too" if test in fail_on_redis else next(known, None)
            print(f"  {test}: {why or f'unexplained: {error}'}")
            unexplained += why is None
        for reason, count in Counter(skipped.values()).items():
            print(f"  {count} skipped: {reason}")
    sys.exit(unexplained > 0)


if __name__ == "__main__":
    main()
