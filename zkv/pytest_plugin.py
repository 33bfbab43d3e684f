"""Provides the pytest fixtures `zkv_cluster`, `zkv_client` and `zkv_gateway_url`, for tests with a real cluster.

    def test_my_cache_survives_a_crash(zkv_cluster, zkv_client):
        zkv_client.put("key1", "value1")
        zkv_cluster.kill(zkv_client.locate("key1"))
        assert zkv_client.get("key1") == "value1"

Every test gets a new cluster, so that tests are independent. Deleting the keys would not be enough, because versions,
replica placement and the manager's view of the nodes would remain. A small cluster starts in half a second. To save
that time, `shared=True` reuses one cluster for all tests with the same options. A shared cluster loses its keys and
users before each test. It is replaced if a test has killed, paused, partitioned, added or drained nodes, has given a
namespace a quota or an eviction policy, or has otherwise changed its initial state.

Cluster options come from these sources, in order of increasing precedence: the ini option `zkv_cluster`, the fixture
`zkv_cluster_options`, the marker `zkv`, and an indirect parameter of `zkv_cluster`. docs/guide/testing.md has examples.

A test that uses one of the fixtures is isolated. A client that names no cluster reaches the test's `zkv_cluster`, and
any cluster that the tests have not started is refused. The ini option `zkv_isolate` also isolates the other tests, and
the calls at import. That is an option because a suite without the fixtures may use another cluster on purpose.

Every pytest run loads this module wherever zkv is installed, so it imports the rest of zkv lazily. `pytest -p no:zkv`
turns it off. With pytest-xdist, each worker has clusters of its own.
"""

from __future__ import annotations

import json
import os
from collections.abc import Generator, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pytest

if TYPE_CHECKING:
    from pathlib import Path

    from zkv import Client, LocalCluster

DEFAULTS: Final = {"nodes": 3, "replicas": 2, "shards": 16}
"""This cluster tolerates the loss of any one node. Few shards make placement and backfill fast."""
SHARED_LIMIT: Final = 3
"""Maximum number of shared clusters, each with different options, that run at the same time."""
LOG_LINES: Final = 20
"""Lines of each log that are added to the report of a failed test."""

_MARKER: Final = (
    "zkv(shared=False, client={}, **options): configure the zkv_cluster fixture. `options` are passed to "
    "zkv.LocalCluster, for example `nodes=5, lease_ms=300`; `client` holds the options of zkv_client; with `shared`, "
    "tests with the same options reuse one cluster."
)


class _Options(NamedTuple):
    """The options that a test requests, merged from all sources."""

    cluster: dict[str, Any]
    client: dict[str, Any]
    shared: bool


class _TestCluster(NamedTuple):
    """The cluster of a running test, and the options for its client."""

    cluster: LocalCluster
    client: dict[str, Any]


_TEST_CLUSTER: Final = pytest.StashKey[_TestCluster]()
_IS_RUN_ISOLATED: Final = pytest.StashKey[bool]()
_HAS_RECORD: Final = pytest.StashKey[bool]()
_IS_TEST_ISOLATED: Final = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "options of zkv_cluster, one NAME=VALUE per line: `nodes=5`, `shared=true`, any option of zkv.LocalCluster"
    parser.addini("zkv_cluster", text, type="linelist", default=[])
    text = "keep zkv clients away from your own clusters also at import, and in tests that do not use zkv_cluster"
    parser.addini("zkv_isolate", text, type="bool", default=False)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", _MARKER)


# --- fixtures ------------------------------------------------------------------------------------------------------


@pytest.fixture
def zkv_cluster_options() -> dict[str, Any]:
    """Options for `zkv_cluster`. Override this fixture in a module or conftest file."""
    return {}


@pytest.fixture
def zkv_client_options() -> dict[str, Any]:
    """`zkv.Client` options for `zkv_client`. Override this fixture in a module or conftest file."""
    return {}


@pytest.fixture
def zkv_cluster(
    request: pytest.FixtureRequest, zkv_cluster_options: Mapping[str, Any], _zkv_shared: _SharedClusters
) -> Iterator[LocalCluster]:
    """A running `zkv.LocalCluster`, with `kill`, `pause`, `resume`, `partition`, `reconnect`, `add` and so on.

    It has 3 nodes, 2 replicas and 16 shards, unless the marker `zkv`, the fixture `zkv_cluster_options`, the ini option
    `zkv_cluster` or an indirect parameter overrides that.
    """
    from zkv import LocalCluster

    wanted = _collect_options(request, zkv_cluster_options)
    with ExitStack() as stack:
        if wanted.shared:
            cluster = _zkv_shared.acquire(wanted.cluster)
        else:
            cluster = stack.enter_context(LocalCluster(**wanted.cluster))
        request.node.stash[_TEST_CLUSTER] = _TestCluster(cluster, wanted.client)
        _keep_record(request.config)  # the test may have requested this fixture while it runs
        stack.enter_context(_clients_reach(cluster))
        yield cluster


@pytest.fixture
def zkv_client(
    request: pytest.FixtureRequest, zkv_cluster: LocalCluster, zkv_client_options: Mapping[str, Any]
) -> Iterator[Client]:
    """A `zkv.Client` connected to `zkv_cluster`."""
    with zkv_cluster.client(**{**zkv_client_options, **request.node.stash[_TEST_CLUSTER].client}) as client:
        yield client


@pytest.fixture
def zkv_gateway_url(zkv_cluster: LocalCluster) -> str:
    """The URL at which Redis clients reach `zkv_cluster`. A test that uses this fixture gets a gateway."""
    if zkv_cluster.gateway_url is None:
        raise pytest.UsageError("zkv_gateway_url needs a gateway: give zkv_cluster the option gateway=True")
    return zkv_cluster.gateway_url


@pytest.fixture(scope="session")
def _zkv_shared() -> Iterator[_SharedClusters]:
    shared = _SharedClusters()
    yield shared
    shared.close()


# --- isolation -----------------------------------------------------------------------------------------------------


def allow_cluster(address: str) -> None:
    """Let the isolated tests of this run reach a cluster that they have not started, such as one in a container.

    The address must list all managers that the clients name.
    """
    from zkv import UsageError
    from zkv.core.locations import parse_location
    from zkv.runtime.client.isolation import allow

    managers = parse_location(address).managers
    if not managers:
        raise UsageError(f"allow_cluster needs an address with a host, such as zkv://db1:5550, not {address!r}")
    allow(managers)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Isolate the run before a conftest file or another plugin imports the application."""
    _isolate_if_wanted(early_config)


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    """Isolate the run if a conftest file has loaded this plugin, which is too late for the hook above."""
    _isolate_if_wanted(session.config)


def _isolate_if_wanted(config: pytest.Config) -> None:
    if config.getini("zkv_isolate") and _IS_RUN_ISOLATED not in config.stash:
        config.stash[_IS_RUN_ISOLATED] = True
        stack = ExitStack()
        config.add_cleanup(stack.close)
        stack.enter_context(_clients_reach(None))


def _keep_record(config: pytest.Config) -> None:
    """Let the processes that isolated tests start stay isolated until the end of the run."""
    from zkv.runtime.client.isolation import kept_record

    if _HAS_RECORD not in config.stash:
        config.stash[_HAS_RECORD] = True
        stack = ExitStack()
        config.add_cleanup(stack.close)
        stack.enter_context(kept_record())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Isolate a test that asks for a cluster, together with the fixtures of a wider scope that it sets up."""
    is_isolated = "zkv_cluster" in getattr(item, "fixturenames", ()) or item.get_closest_marker("zkv") is not None
    item.config.stash[_IS_TEST_ISOLATED] = is_isolated
    if is_isolated:
        _keep_record(item.config)
    with _isolation(os.devnull) if is_isolated else nullcontext():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
) -> Generator[None, object, object]:
    """Isolate the teardown of a fixture that an isolated test sets up, which may follow a test that is not isolated."""
    if fixturedef.scope == "function" or not request.config.stash.get(_IS_TEST_ISOLATED, False):
        return (yield)
    # Finalizers run in reverse order, so these two enclose those of the fixture.
    stack = ExitStack()
    fixturedef.addfinalizer(stack.close)
    try:
        return (yield)
    finally:
        fixturedef.addfinalizer(lambda: stack.enter_context(_isolation(os.devnull)))


@pytest.fixture(autouse=True)
def _zkv_isolation(request: pytest.FixtureRequest) -> Iterator[None]:
    """Point clients at the test's cluster before its other fixtures are set up, and until they are torn down."""
    with ExitStack() as stack:
        if "zkv_cluster" in request.fixturenames:
            request.getfixturevalue("zkv_cluster")
        elif _IS_RUN_ISOLATED in request.config.stash:
            stack.enter_context(_clients_reach(None))  # the application may have changed the variables
        yield


@contextmanager
def _isolation(run_dir: str) -> Iterator[None]:
    """Refuse the clusters that the tests have not started, even to the clients that are already connected."""
    from zkv.core.settings import managers_in
    from zkv.runtime.client.isolation import is_allowed, isolated
    from zkv.runtime.client.shared_connections import connected_managers, disconnect_from

    with isolated(run_dir, is_test=True):
        for managers in connected_managers():
            if not all(map(is_allowed, managers_in(managers))):
                disconnect_from(managers)
        yield


@contextmanager
def _clients_reach(cluster: LocalCluster | None) -> Iterator[None]:
    """Make the clients that name no cluster reach this one, or none, until the block ends."""
    from zkv.runtime.client.shared_connections import disconnect_from

    _disconnect_from_default_cluster()  # the application may have changed the environment and connected
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        stack.enter_context(_isolation(os.devnull if cluster is None else str(cluster.run_dir)))
        _point_environment_at(cluster, patch)
        if cluster is not None:
            stack.callback(disconnect_from, cluster.manager)  # the environment may no longer name it
        yield
        _disconnect_from_default_cluster()


def _point_environment_at(cluster: LocalCluster | None, patch: pytest.MonkeyPatch) -> None:
    """Set all variables through which clients and commands find a cluster, in this process and in its children.

    No variable is removed, because a library that loads a `.env` file would then set it again.
    """
    from zkv.core.settings import SECRET_ENV, SECRET_TEXT_ENV

    # "zkv://" names no host, so a client that is given this value at import still finds the cluster of each test.
    patch.setenv("ZKV_MANAGER", "zkv://" if cluster is None else cluster.manager)
    patch.setenv("ZKV_RUN_DIR", os.devnull if cluster is None else str(cluster.run_dir))
    patch.setenv(SECRET_ENV, "" if cluster is None else cluster.secret)
    patch.setenv(SECRET_TEXT_ENV, "")


def _disconnect_from_default_cluster() -> None:
    """Make the clients of the cluster that the environment names look for their cluster again in their next call."""
    from zkv import ZkvError
    from zkv.runtime.client.discovery import find_manager
    from zkv.runtime.client.shared_connections import disconnect_from

    with suppress(ZkvError):  # the environment names no cluster
        disconnect_from(find_manager())


# --- options ----------------------------------------------------------------------------------------------------------


def _collect_options(request: pytest.FixtureRequest, fixture_options: Mapping[str, Any]) -> _Options:
    options: dict[str, Any] = {"gateway": True} if "zkv_gateway_url" in request.fixturenames else {}
    options |= _ini_options(request.config)
    options |= fixture_options
    client: dict[str, Any] = {}
    for mark in reversed(list(request.node.iter_markers("zkv"))):  # the closest marker comes last and overrides
        if mark.args:
            raise pytest.UsageError(f"the marker zkv takes keyword arguments, as in zkv(nodes=5), not {mark.args[0]!r}")
        options |= mark.kwargs
        client |= options.pop("client", {})
    parameter = getattr(request, "param", {})
    if not isinstance(parameter, Mapping):
        raise pytest.UsageError(f"a parameter of zkv_cluster must be a dict of options, not {parameter!r}")
    options |= parameter
    client |= options.pop("client", {})
    shared = bool(options.pop("shared", False))
    return _Options(_with_defaults(options), client, shared)


def _ini_options(config: pytest.Config) -> dict[str, Any]:
    options = {}
    for line in config.getini("zkv_cluster"):
        name, equals, text = (part.strip() for part in line.partition("="))
        if not equals or not name:
            raise pytest.UsageError(f"each line of the ini option zkv_cluster must be NAME=VALUE, not {line!r}")
        try:
            options[name] = json.loads(text)
        except ValueError:
            options[name] = text
    return options


def _with_defaults(options: dict[str, Any]) -> dict[str, Any]:
    """Add the defaults, unless a `shard_map` determines them. A single node gets one replica."""
    if "shard_map" in options:
        return options
    single_node = {"replicas": 1} if options.get("nodes") == 1 else {}
    return {**DEFAULTS, **single_node, **options}


# --- sharing -------------------------------------------------------------------------------------------------------


class _SharedClusters:
    """The shared clusters, keyed by their options, in order from least to most recently used."""

    def __init__(self) -> None:
        self._clusters: dict[str, tuple[LocalCluster, object]] = {}

    def acquire(self, options: dict[str, Any]) -> LocalCluster:
        """Return an empty, undisturbed cluster with these options."""
        from zkv import LocalCluster

        key = repr(sorted(options.items()))
        found = self._clusters.pop(key, None)
        if found is not None and not _reset_if_unchanged(*found):
            found[0].close()
            found = None
        if found is None:
            while len(self._clusters) >= SHARED_LIMIT:
                oldest, _ = self._clusters.pop(next(iter(self._clusters)))
                oldest.close()
            cluster = LocalCluster(**options)
            found = (cluster, _fingerprint(cluster))
        self._clusters[key] = found
        return found[0]

    def close(self) -> None:
        for cluster, _ in self._clusters.values():
            cluster.close()
        self._clusters.clear()


def _fingerprint(cluster: LocalCluster) -> object:
    """Return a value that changes when a node dies, joins, leaves or is suspected, or a namespace gets a policy."""
    health = cluster.health()
    return cluster.status(), health["map_version"], [row["name"] for row in health["namespaces"]]


def _reset_if_unchanged(cluster: LocalCluster, fingerprint: object) -> bool:
    """If a used cluster is unchanged since its start, delete all its users and keys and return True."""
    from zkv import ZkvError
    from zkv.client.internal.scans import flush_all

    try:
        if cluster.disturbed or _fingerprint(cluster) != fingerprint:
            return False
        if cluster.secret:
            with cluster._users() as users:  # noqa: SLF001  # LocalCluster has no public list of its users
                table = users.table()
                if not table.shared_secrets:
                    return False
                for name in table.users:
                    users.remove(name)
        with cluster.client(timeout_s=30.0) as kv:
            flush_all(kv)
    except ZkvError:
        return False  # a test has closed the cluster or killed its processes
    return True


# --- reports -------------------------------------------------------------------------------------------------------


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the last lines of the cluster's logs to the report of a failed test."""
    report = yield
    used = item.stash.get(_TEST_CLUSTER, None)
    if report.when == "call" and report.failed and used is not None:
        for name in ("launcher", "manager", "gateway"):
            text = _tail(used.cluster.run_dir / f"{name}.log")
            if text:
                report.sections.append((f"zkv {name}.log", text))
    return report


def _tail(log: Path) -> str:
    try:
        lines = log.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return ""  # the test has closed its cluster
    return "\n".join(lines[-LOG_LINES:])
