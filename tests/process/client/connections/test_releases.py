"""Clients release their results on all replicas. The nodes are asked by repeating a write, which then is EXPIRED."""

import os
import signal
import warnings

import pytest
import zmq

from tests.process.support import STEADY, WAIT_S
from zkv import LocalCluster
from zkv.core import operations
from zkv.core.client.routing import LARGE_RESULTS_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Hello, HelloAck, Reply, Request, encode, read
from zkv.core.shardmap import shard_of
from zkv.runtime.client import async_connection, sync_connection

pytestmark = pytest.mark.process
KEY = "key"


@pytest.fixture
def patient(monkeypatch):
    """Let `close` wait for its confirmations even if a node stalls."""
    for module in (async_connection, sync_connection):
        monkeypatch.setattr(module, "RELEASE_WAIT_MS", 1000 * WAIT_S)


def core_of(kv):
    return getattr(kv, "inner", kv)._connection.core


def retry_status(core):
    """Retry the last write of a client, which must be a GETSET of KEY, and return the status."""
    shard, batch = shard_of(KEY, len(core.map.shards)), core.router.next_number - 1
    boot = core.map.shards[shard].primary
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger, socket.rcvtimeo = 0, int(1000 * WAIT_S)
        socket.connect(core.map.endpoint_of(boot))

        def ask(message, record):
            socket.send(encode(message, core.map.cluster, core.client, boot, core.map.version))
            return read(record, socket.recv())

        deadline_ms = int(ask(Hello(0), HelloAck).node_ms) + 30_000
        retry = Request(1, 99, batch, 0, deadline_ms, operations.GETSET, None, [shard], [KEY], [0], 0, None, None)
        return (ask(retry, Reply).statuses or [wire.OK])[0]


def test_close_releases_the_results(front_end, cluster, patient):
    with front_end.open(cluster.manager, timeout_s=WAIT_S) as kv:
        kv.put(KEY, 1)
        kv.getset(KEY, 2)
        core = core_of(kv)
        assert retry_status(core) == wire.OK
    assert (retry_status(core), core.releases.unconfirmed) == (wire.EXPIRED, {})


def test_large_result_is_released_without_another_write(front_end, cluster):
    with front_end.open(cluster.manager, timeout_s=WAIT_S) as kv:
        kv.put(KEY, bytes(LARGE_RESULTS_BYTES))
        assert len(kv.getset(KEY, 2)) == LARGE_RESULTS_BYTES
        kv.mget([KEY] * 2)  # a read carries no watermark, and follows the release on its connection
        assert retry_status(core_of(kv)) == wire.EXPIRED


def test_close_in_a_forked_child_keeps_the_session_of_the_parent(cluster):
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv.put(KEY, 1)
        kv.getset(KEY, 2)
        with warnings.catch_warnings(action="ignore"):  # about forking with threads
            child = os.fork()
        if not child:
            status = 1
            try:
                signal.alarm(int(WAIT_S))
                kv.close()
                status = 0
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
        assert retry_status(core_of(kv)) == wire.OK
        assert kv.getset(KEY, 3) == 2


def test_close_returns_although_the_node_never_confirms(front_end):
    with LocalCluster(1, 1, shards=4, **STEADY) as cluster:
        with front_end.open(cluster.manager, timeout_s=WAIT_S) as kv:
            kv.put(KEY, 1)
            core = core_of(kv)
            (member,) = core.map.members.values()
            cluster.pause(member.name)
        cluster.resume(member.name)
        assert list(core.releases.unconfirmed) == [member.boot]
