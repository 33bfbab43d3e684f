"""The Redis clients of the chaos test: a short run with killed gateways, and gateways with planted faults."""

import time
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial

import pytest

from tests.chaos.check import ClusterRecords
from tests.chaos.crews import crew as crews
from tests.chaos.crews.member import MemberJob
from tests.chaos.gateways import crew as gateway_crew
from tests.chaos.gateways.access import secure_access
from tests.chaos.gateways.caller import OTHER_CLUSTER, RedisJob
from tests.chaos.gateways.check import check_gateways
from tests.chaos.gateways.connection import RedisConnection
from tests.chaos.gateways.consumer import TARGETS, RedisConsumer
from tests.chaos.gateways.crew import GatewayCrew
from tests.chaos.gateways.teller import SINGLE_KINDS, RedisTeller
from tests.chaos.processes import WorkerPool
from tests.chaos.run import cluster_id
from tests.process.support import WAIT_S, cluster_of_module, eventually
from zkv.core.settings import SECRET_ENV
from zkv.launcher.processes import python_command
from zkv.runtime.transport.secret import Secret, write_secrets

pytestmark = pytest.mark.process
GENERATION_S = 200.0
"""Longer than a test, so that all calls use the same keys."""


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=1, replicas=1, shards=4) as cluster:
        yield cluster


@pytest.fixture
def open_crew(shared_cluster, steady_cluster, tmp_path, monkeypatch):
    """A function that starts gateways and their clients on an empty cluster, and returns the crew."""
    with ExitStack() as stack:

        def open_crew(secure=False):
            if secure:
                secret = str(tmp_path / "secret")
                write_secrets(secret, [Secret.new()], replace=False)
                monkeypatch.setenv(SECRET_ENV, secret)
                cluster = steady_cluster(1, 1, shards=4, secret=secret)
            else:
                cluster = shared_cluster
                with cluster.client(timeout_s=WAIT_S) as kv:
                    kv._flush_all()
            began_ns = time.monotonic_ns()
            job = MemberJob(
                "redis", cluster.manager, tmp_path / "records", began_ns, 1, GENERATION_S, {}, 30.0, cluster_id(cluster)
            )
            pool = stack.enter_context(WorkerPool())
            crew = stack.enter_context(GatewayCrew(pool, job, secure_access(cluster, tmp_path) if secure else None))
            stack.callback(crew.close)
            crew.open()
            pool.wait_ready()
            return crew

        yield open_crew


@pytest.fixture
def open_gateway(open_crew, monkeypatch):
    """A function that starts one gateway, with a fault if one is named. It returns a crew that has no clients."""

    def open_gateway(fault=None, secure=False):
        monkeypatch.setattr(crews, "MEMBERS", 0)
        monkeypatch.setattr(gateway_crew, "GATEWAYS", 1)
        if fault:
            monkeypatch.setattr(GatewayCrew, "program", python_command("tests.support.faulty_gateway", fault))
        return open_crew(secure)

    return open_gateway


def checked(crew):
    return check_gateways(ClusterRecords(crew.job.directory, 0, evicts=False), lambda done, total: None)


def kinds_found(crew):
    return {violation.kind for violation in checked(crew).violations}


def rewrite_commands(patch, rewrite):
    """Imitate a faulty gateway, which executes `rewrite(command)` in place of each command."""
    exchange = RedisConnection._exchange
    patch.setattr(RedisConnection, "_exchange", lambda self, commands: exchange(self, [*map(rewrite, commands)]))


def test_users_get_right_results_over_tls_while_gateways_are_killed(open_crew):
    crew = open_crew(secure=True)
    assert all(gateway.address.certificate for gateway in crew.gateways)

    def await_more_calls():
        before = checked(crew).succeeded

        def has_made_each_call():
            time.sleep(0.2)  # checking the records would otherwise take the processor from the clients
            return set(checked(crew).succeeded - before) >= {"transfer", "audit", "list", "container", *SINGLE_KINDS}

        eventually(has_made_each_call, "the clients have made each kind of call")

    await_more_calls()
    crew.kill_gateway(0)
    crew.kill_gateway(1)
    await_more_calls()
    assert crew.close() == []
    assert crew.check_final_state() == []
    results = checked(crew)
    assert results.violations == []
    assert results.errors["lost reply"]
    assert sum(tally.executed for tally in results.transfers.values()) >= results.succeeded["transfer"]


def test_backlog_is_filled_only_until_the_faults_end(open_gateway, monkeypatch):
    crew, calls = open_gateway(), []
    for name in ("push_to_backlog", "read_backlog", "fill_and_trim_backlog"):
        monkeypatch.setattr(RedisConsumer, name, lambda self, generation, name=name: calls.append(name))
    consumer = RedisConsumer(crew.job)

    def kinds_of_calls():
        calls.clear()
        for _ in range(2000):
            consumer.use_backlog()
        return set(calls)

    assert "fill_and_trim_backlog" in kinds_of_calls()
    crew.end_faults()
    assert kinds_of_calls() == {"push_to_backlog", "read_backlog"}


def test_check_finds_a_gateway_that_caches_reads(open_gateway):
    crew = open_gateway("cache-reads")
    teller = RedisTeller(crew.job)
    for _ in range(30):
        teller.write_single_key()
        for kind in SINGLE_KINDS:
            teller.read_single_key(kind, 0)
    teller.close()
    messages = [violation.message for violation in checked(crew).violations]
    assert [kind for kind in SINGLE_KINDS if not any(f"{kind}-0000" in text for text in messages)] == []


@pytest.mark.parametrize("fault", [None, "ignore-watch"])
def test_check_finds_lost_updates_only_if_the_gateway_ignores_watch(open_gateway, monkeypatch, fault):
    crew = open_gateway(fault)
    slow, fast = (RedisTeller(replace(crew.job, name=name, has_scripts=False)) for name in ("slow", "fast"))

    def overtake(job):
        """Let the other client commit between the reads and the EXEC of the slow one."""
        if job is slow.job:
            for _ in range(3):
                fast.transfer()
                fast.change_lists()

    monkeypatch.setattr(RedisJob, "announce_commit", overtake)
    for _ in range(12):
        slow.transfer()
        slow.change_lists()
    slow.close()
    fast.close()
    assert crew.check_final_state() == []
    results = checked(crew)
    kinds = {violation.kind for violation in results.violations}
    if fault:
        assert "wrong-total" in kinds
        assert kinds & {"incompatible-order", "dependency-cycle", "lost-write"}
    else:
        assert (kinds, results.errors["conflict"] > 0) == (set(), True)


def test_check_finds_a_reader_that_can_write_and_a_wrong_database(open_gateway, monkeypatch):
    crew = open_gateway(secure=True)
    assert crew.check_final_state() == []
    with closing(RedisTeller(crew.job)) as teller:
        eventually(lambda: not teller.write_as_reader() and teller.last_error == "NOPERM", "the write is refused")
    assert kinds_found(crew) == set()
    with closing(RedisTeller(replace(crew.job, reader_password=crew.access.writer_password))) as teller:
        eventually(teller.write_as_reader, "the write is executed")
    rewrite_commands(monkeypatch, lambda command: ["PING"] if command[0] == "SELECT" else command)
    with closing(RedisConsumer(crew.job)) as consumer:
        eventually(lambda: consumer.list_items(TARGETS[0], 0), "the consumer has read")
    reader, database = checked(crew).violations
    assert "may only read" in reader.message
    assert "database 0 instead of database 1" in database.message


def test_missing_openssl_is_reported_and_leaves_the_users(steady_cluster, tmp_path, monkeypatch):
    write_secrets(str(tmp_path / "secret"), [Secret.new()], replace=False)
    cluster = steady_cluster(1, 1, shards=4, secret=str(tmp_path / "secret"))
    monkeypatch.setenv("PATH", str(tmp_path))
    access = secure_access(cluster, tmp_path)
    assert (access.certificate, bool(access.reader_password)) == ("", True)
    assert "Install openssl" in access.problem


def test_check_finds_pops_that_keep_lose_or_miss_an_item(open_gateway, tmp_path):
    crew = open_gateway()
    assert crew.check_final_state() == []
    faults = {
        None: lambda command: command,
        "duplicate-write": lambda command: ["LINDEX", command[1], 0] if command[0] in ("LPOP", "RPOP") else command,
        "lost-write": lambda command: ["PING"] if command[0] == "ZADD" else command,
        "dependency-cycle": lambda command: ["BLPOP", "missing", "0.01"] if command[0][0] == "B" else command,
    }
    for generation, (kind, rewrite) in enumerate(faults.items()):
        crew.job = replace(crew.job, directory=tmp_path / str(kind))
        with pytest.MonkeyPatch.context() as patch, closing(RedisConsumer(crew.job)) as consumer:
            rewrite_commands(patch, rewrite)
            for target in TARGETS:
                for call in (consumer.push, consumer.pop_blocking, consumer.push, consumer.pop, consumer.pop):
                    call(target, generation)
                consumer.list_items(target, generation)
        assert kinds_found(crew) == ({kind} if kind else set())


@pytest.mark.parametrize("fault", [None, "ignore-watch"])
def test_check_finds_an_item_taken_twice_only_if_watch_misses_a_deleted_key(open_gateway, monkeypatch, fault):
    crew = open_gateway(fault)
    assert crew.check_final_state() == []
    with closing(RedisConsumer(replace(crew.job, name="slow"))) as slow, closing(RedisConsumer(crew.job)) as fast:
        for target in TARGETS:
            between = iter([partial(fast.push, target, 0), partial(fast.pop, target, 0)])
            monkeypatch.setattr(slow, "_pause", lambda between=between: next(between)())
            slow.pop_with_watch(target, 0)
    assert [violation.kind for violation in checked(crew).violations] == ["duplicate-write"] * (2 if fault else 0)


def test_check_finds_a_trim_that_removes_the_latest_push(open_gateway, monkeypatch):
    crew = open_gateway()
    assert crew.check_final_state() == []
    with closing(RedisConsumer(crew.job)) as consumer:
        assert consumer.push_to_backlog(0)
        consumer.fill_and_trim_backlog(0)
        assert kinds_found(crew) == set()
        rewrite_commands(monkeypatch, lambda command: [*command[:2], -600, -2] if command[0] == "LTRIM" else command)
        eventually(lambda: consumer.fill_and_trim_backlog(0), "the backlog is trimmed")
    assert kinds_found(crew) == {"lost-write"}


def test_client_does_not_use_a_gateway_of_another_cluster(open_gateway):
    crew = open_gateway()
    teller = RedisTeller(replace(crew.job, cluster=crew.job.cluster + 1))
    eventually(lambda: not teller.transfer() and teller.last_error == OTHER_CLUSTER, "the client has refused")
    assert checked(crew).succeeded.total() == 0


def test_gateway_that_exits_by_itself_is_reported_and_replaced(open_gateway):
    crew = open_gateway()
    crew.gateways[0]._process.kill()
    eventually(lambda: crew.gateways[0].exit_status() is not None, "the gateway has exited")
    assert [violation.kind for violation in crew.check_final_state()] == ["crash"]
