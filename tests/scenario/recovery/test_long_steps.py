"""A node keeps its place during a long step, unless the step never ends (SAFETY 31)."""

import pytest

from tests.scenario.managed_cluster import ManagedCluster
from zkv.core import cluster_version, operations
from zkv.core.client.calls import Call
from zkv.core.node.cluster.working_notices import WorkingNotices
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import PUBLISH
from zkv.core.protocol.messages import Accuse, read
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DOWN

KEYS = [f"key{number}" for number in range(20)]
INTERRUPT_MS = 20


class ComputingCluster(ManagedCluster):
    """A cluster whose nodes can take a long step, which is interrupted as in `zkv.runtime.node.cpu_timer`."""

    def __init__(self):
        self.notices = {}
        self.reports = []
        """(sender, reported peers) of each report of a node."""
        super().__init__(nodes=3, replicas=3, shards=3)
        self.form()
        self.writer = self.client()
        self.put(self.writer, dict.fromkeys(KEYS, b"old"))
        self.advance(500)
        self.node = next(iter(self.nodes.values()))

    def from_node(self, process, address, frame):
        kind = frame[wire.KIND_OFFSET]
        if kind == wire.HEARTBEAT:
            notices = self.notices.setdefault(process.boot, WorkingNotices())
            notices.on_heartbeat(frame, process.core.settings, process.core.cluster_version, process.now_ms(), 0.0)
        elif kind == wire.ACCUSE:
            self.reports.append((process.boot, list(read(Accuse, frame).boots)))
        super().from_node(process, address, frame)

    def compute(self, duration_ms, share=1.0):
        """Keep a node in one step, in which it gets a `share` of a core, while a client waits for all shards."""
        self.node.pause()
        now_ms = self.writer.now_ms()
        self.writer.core.submit(Call(operations.PUT, KEYS, [b"new"] * len(KEYS), now_ms, now_ms + 30_000))
        self.writer.wake_in(0.0)
        for elapsed_ms in range(0, duration_ms, INTERRUPT_MS):
            self.advance(INTERRUPT_MS)
            frame = self.notices[self.node.boot].take(self.node.now_ms(), share * elapsed_ms)
            if frame is not None:
                self.from_node(self.node, PUBLISH, frame)


@pytest.mark.parametrize(("duration_ms", "share"), [(3000, 1.0), (12_000, 0.05)], ids=["quiet", "slow"])
def test_long_step_changes_no_map(duration_ms, share):
    cluster = ComputingCluster()
    version = cluster.durable.map.version
    cluster.compute(duration_ms, share)
    cluster.node.resume()
    cluster.advance(2000)
    assert cluster.durable.map.version == version
    assert cluster.get(cluster.writer, KEYS) == dict.fromkeys(KEYS, b"new")
    assert cluster.manager.core.roster.margin_ms(cluster.node.boot) == 0


def test_node_that_computes_without_end_is_marked_down():
    cluster = ComputingCluster()
    cluster.compute(9000)
    assert cluster.durable.map.members[cluster.node.boot].state == DOWN


def test_node_sends_no_notice_that_the_previous_release_would_reject():
    notices = WorkingNotices()
    notices.on_heartbeat(
        wire.encode_header(wire.HEARTBEAT, 1, 2, 3, 4), ClusterSettings(), cluster_version.PREVIOUS, 0.0, 0.0
    )
    assert notices.take(1000.0, 0.0) is None


def test_peers_withdraw_their_reports_when_the_step_ends():
    cluster = ComputingCluster()
    cluster.compute(1500)
    cluster.node.resume()
    cluster.advance(300)
    peers = {sender for sender, reported in cluster.reports if reported == [cluster.node.boot]}
    assert len(peers) == 2
    assert not any(dict(cluster.reports).values())


def test_slow_node_does_not_report_peers_that_it_has_heard_since_its_last_check():
    cluster = ComputingCluster()
    state = cluster.node.core.state
    silence = cluster.node.core.manager_link.peer_silence
    peers = sorted(state.map.members.keys() - {state.boot})
    silence.silent_peers(state, is_idle=False)
    for peer in peers:
        silence.record_reply(peer, state.now_ms + 50)
        silence.record_activity(peer, state.now_ms + 50)
    state.now_ms += 1000
    assert silence.silent_peers(state, is_idle=False) == []
    state.now_ms += 100
    assert silence.silent_peers(state, is_idle=False) == peers
