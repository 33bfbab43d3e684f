"""Directed scenarios for the mutations of dumps, recovery and leader election that no other scenario detects."""

import io
from itertools import count

from tests.scenario.harness import Bench, S
from tests.unit.core.manager.harness import CLUSTER, ManagerHarness, boot_of
from tests.unit.core.manager.restarts import rejoin
from tests.unit.core.manager.state_store import StateStore
from zkv import __version__
from zkv.core.manager.effects import Persist, Publish, Send
from zkv.core.manager.manager import Manager
from zkv.core.manager.state.election import Election, StoreReply
from zkv.core.manager.state.leadership import Leadership
from zkv.core.manager.state.pages import StatePages
from zkv.core.node.scans import scan
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import ClientRoute
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, shard_of
from zkv.data.dump_source.batches import Batches
from zkv.data.dumping.barrier import Cut
from zkv.data.dumping.output import DumpOutput
from zkv.data.dumping.snapshots import SnapshotWriter
from zkv.data.format import DumpWriter, Entries, Head
from zkv.data.format.summary import verify
from zkv.data.loading.batches import prepare_put

KEYS = [key for key in (f"k{number}" for number in range(40)) if shard_of(key, 2) == 0][:6]
DUMP_HEAD = Head(cluster=CLUSTER, shards=1, cluster_ms=1000, writer="test")
TAKEOVER_MS = 1000.0
MEMBER = {
    "name": "A",
    "endpoint": "tcp://A:1",
    "zone": "",
    "weight": 1.0,
    "bound": True,
    "stack": 1,
    "version": __version__,
}
JOIN = b"A", wire.encode(wire.JOIN, 0, boot_of("A"), 0, 0, MEMBER)


def load(dump, now_ms):
    """Return the puts that load `dump` at cluster time `now_ms`, as (key, value, TTL). A TTL of 0 means none."""
    rows = []
    for batch in Batches(io.BytesIO(dump), verify(io.BytesIO(dump))):
        put = prepare_put(batch, now_ms)
        rows += zip(put.keys, put.values, put.ttls or [0] * len(put.keys), strict=True)
    return rows


def dump_of(*attempts):
    """Return a dump of one shard. Each attempt maps its keys to their expiries, and all values are "v"."""
    sink = io.BytesIO()
    writer = DumpWriter(sink)
    writer.head(DUMP_HEAD)
    for attempt, expiries in enumerate(attempts, 1):
        versions, values = wire.pack_u64([1] * len(expiries)), ["v"] * len(expiries)
        writer.entries(Entries(0, attempt, list(expiries), versions, values, wire.pack_u64(list(expiries.values()))))
    writer.end(0, len(attempts), 1)
    writer.foot()
    return sink.getvalue()


class Dumper:
    """Dumps shard s of a bench, one page at a time."""

    def __init__(self, bench):
        self._bench = bench
        self._sink = io.BytesIO()
        scan_ids = count(1)
        output = DumpOutput(DumpWriter(self._sink), DUMP_HEAD)
        self._writer = SnapshotWriter(output, lambda bits: next(scan_ids), self._cut_at("P"))

    def _cut_at(self, primary):
        return Cut([self._bench.node(primary).state.storage.store.positions[0]])

    def fetch_page(self, primary):
        if self._writer.has_lost_cut:
            self._writer.restart_all(self._cut_at(primary))
        request = self._writer.next_request()
        scan_id = request.values[0] >> wire.SCAN_MODE_BITS
        self._bench.advance(1)
        reply = self._bench.scan(primary, cursor=request.operands[0], mode=wire.SCAN_FROZEN, walk=scan_id)
        self._writer.write_pages(reply.versions, reply.results)

    def finish(self, primary):
        """Fetch the remaining pages, and return the dumped values."""
        while not self._writer.done:
            self.fetch_page(primary)
        self._writer.finish([[]])
        return [value for _, value, _ in load(self._sink.getvalue(), DUMP_HEAD.cluster_ms)]


def overwrite_during_dump(monkeypatch):
    """Dump the first page from P, and then overwrite all keys in one request."""
    monkeypatch.setattr(scan, "PAGE_KEYS", 2)
    bench = Bench(s="PBC", t="CPB")
    bench.put("P", KEYS, ["old"] * len(KEYS))
    dumper = Dumper(bench)
    dumper.fetch_page("P")
    assert bench.put("P", KEYS, ["new"] * len(KEYS)).status == "OK"
    return bench, dumper


def test_dump_ignores_writes_after_its_first_page(monkeypatch):
    """All keys are overwritten after the first page. The other pages still have the old values."""
    _, dumper = overwrite_during_dump(monkeypatch)
    assert dumper.finish("P") == ["old"] * len(KEYS)


def test_dump_restarts_after_a_takeover(monkeypatch):
    """All keys are overwritten after the first page, and P dies. B has only the new values, so the dump restarts."""
    bench, dumper = overwrite_during_dump(monkeypatch)
    bench.crash("P")
    bench.change(s="BC", t="CB", dead="P")
    bench.advance(100)
    assert dumper.finish("B") == ["new"] * len(KEYS)


def test_load_keeps_the_time_of_expiry():
    """An entry that expires at 6000 is dumped at 1000 and loaded at 4000."""
    assert load(dump_of({"key": 6000}), now_ms=4000) == [("key", "v", 2000)]


def test_load_skips_void_attempts():
    """A key is in the first attempt of a snapshot, and is deleted before the second."""
    assert load(dump_of({"deleted": 0}, {"kept": 0}), now_ms=4000) == [("kept", "v", 0)]


def test_backup_rejects_a_batch_from_a_client():
    """P's batch is lost. A client sends the same bytes, with P's boot id, to B."""
    bench = Bench(s="PB", t="PB")
    bench.drop("P", "B", "BATCH")
    bench.put("P", S, "one")
    bench.node("B").step([(ClientRoute(b"client"), bench.lost[0].data)], bench.clock_ms("B"))
    assert bench.held_by("B", S) is None


def test_manager_stores_a_map_before_it_publishes_it():
    """The only node of a new cluster joins. A crash between two effects must not leave a published map unstored."""
    manager = ManagerHarness("A", join=False, replicas=1).manager
    durable = published = 0
    for now_ms in range(50_000, 50_500, 50):
        for effect in manager.step([JOIN], now_ms, (), now_ms):
            if isinstance(effect, Persist) and effect.delta:
                durable = effect.delta.version
            elif isinstance(effect, Publish):
                published = max(published, wire.decode_header(effect.frame).map_version)
            assert published <= durable
    assert published > 0


def test_clone_of_a_responsive_node_does_not_replace_it():
    """A' joins with a copy of the data of A, which still sends heartbeats."""
    harness = ManagerHarness("", join=False, nodes=3)
    for name in "ABC":
        rejoin(harness, name, formers=())
    harness.run(100)
    rejoin(harness, "A'", ["A"])
    assert harness.manager.roster.members[boot_of("A")].state == UP


def elect_first_leader():
    """Return a state store and its leader, which has stored the map "first" by time 100."""
    store, leader = StateStore(), Election(1, "tcp://m:1", TAKEOVER_MS)
    store.serve(leader, 0, 50)
    assert leader.leads
    leader.write({"map": b"first"})
    store.serve(leader, 50, 100)
    return store, leader


def test_replaced_leader_does_not_overwrite_its_successor():
    """The leader decides on a map and is paused. A standby takes over and stores another. The old leader resumes."""
    store, leader = elect_first_leader()
    leader.write({"map": b"stale"})
    standby = Election(2, "tcp://n:1", TAKEOVER_MS)
    store.serve(standby, 100, 1500)
    assert standby.leads
    standby.write({"map": b"second"})
    store.serve(standby, 1500, 1600)
    store.serve(leader, 1600, 1700)
    assert store.pages["map"] == b"second"


def test_new_leader_starts_from_the_last_change():
    """A standby reads all pages. The leader stores another map and dies. The standby takes over before a reread."""
    store, leader = elect_first_leader()
    standby = Election(2, "tcp://n:1", TAKEOVER_MS)
    store.serve(standby, 100, 400)
    assert standby.pages["map"] == b"first"
    leader.write({"map": b"second"})
    store.serve(leader, 400, 450)
    store.serve(standby, 450, 1900)
    assert standby.leads
    assert standby.pages["map"] == b"second"


def test_lost_swap_is_repeated_before_it_counts_as_durable():
    """A swap times out without reaching the state store, whose head still names this leader."""
    store, leader = elect_first_leader()
    leader.write({"map": b"second"})
    assert leader.request(100).pages["map"] == b"second"
    leader.on_reply(StoreReply(trouble="timed out"), 110)
    store.serve(leader, 110, 500)
    assert leader.durable == leader.writes
    assert store.pages["map"] == b"second"


def test_leader_announces_no_map_before_its_swap_succeeds():
    """A node joins a new cluster. The state store executes each request one step after the leader made it."""
    settings, store = ClusterSettings(nodes=1, replicas=1, shards=2), StateStore()

    def make_manager(pages, now_ms):
        return Manager(settings, 1, "tcp://m:1", "tcp://m:2", pages.stored, CLUSTER, now_ms, None, founding=True)

    leadership = Leadership(1, "tcp://m:1", settings, make_manager)
    request, announced = None, 0
    for now_ms in range(50_000, 51_000, 50):
        reply = None if request is None else store.execute(request)
        effects, request = leadership.step([JOIN], now_ms, wall_ms=now_ms, reply=reply)
        frames = [effect.frame for effect in effects if isinstance(effect, Send | Publish)]
        announced = max([announced, *(wire.decode_header(frame).map_version for frame in frames)])
        stored = StatePages(store.pages).stored
        assert announced <= (stored.map.version if stored else 0)
    assert announced > 0
