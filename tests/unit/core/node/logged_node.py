"""A node whose WAL is in memory."""

from zkv.core.node.node import Node
from zkv.core.node.storage.stale_copies import MemoryCopy, StaleCopy
from zkv.core.node.storage.suffixes import MIN_BASE_BYTES
from zkv.core.node.storage.wal_records import MapInstalled, NodeStarted, entries_in, pack_records
from zkv.core.protocol.messages import BackfillPart, CopyReport, Row, SuffixesPart, WritesPart
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, Member, Shard, ShardMap

FIRST_BOOT, PEER, CLUSTER, CLIENT = 2**33, 2**32, 1, 77
EXPIRES_MS = 10**12


class LoggedNode:
    """A node with two shards, whose WAL is a list of (segment, offset, packed records)."""

    def __init__(self, replicas=(FIRST_BOOT,), learners=()):
        members = {boot: Member(boot, str(boot), "tcp://a:1", "", 1.0, UP, disk=True) for boot in (FIRST_BOOT, PEER)}
        shard_map = ShardMap(CLUSTER, 1, members, (Shard(2, 1, replicas, learners),) * 2)
        started = NodeStarted(FIRST_BOOT, CLUSTER, ClusterSettings(nodes=2, replicas=2, shards=2).to_wire(), [])
        self.boot, self.segment, self.version = FIRST_BOOT, 0, 0
        self.header = pack_records([started, MapInstalled(shard_map.to_wire())])
        self.appends = [(0, 0, self.header)]

    def start(self, **options):
        self.boot += 1
        node = Node("a", self.boot, "tcp://a:1", disk=True)
        node.wal.recover(self.appends, 0.0, newest=(self.segment, self.header), **options)
        self.wal, self.storage, self.manager_link = node.wal, node.state.storage, node.manager_link
        self.roll()

    def roll(self):
        self.segment, self.header = self.segment + 1, self.wal.segment_header()
        self.appends.append((self.segment, 0, self.header))

    def flush(self):
        if append := self.wal.take_append():
            self.appends.append((self.segment, 0, append.body))
            self.wal.on_appended(append, (self.segment, 0))

    def finish(self, work):
        for _ in work:
            self.flush()
        self.flush()

    def retire_old_segments(self, compacts=False):
        if compacts:
            old = [body for segment, _, body in self.appends if segment < self.segment]
            self.finish(map(self.wal.compact, entries_in(old)))
        self.appends = [append for append in self.appends if append[0] == self.segment]

    def next_write(self, key, value, shard=0, expires_ms=0):
        self.version += 1
        expiries = [expires_ms] if expires_ms else None
        return WritesPart(CLIENT, self.version, 0, [0], [shard], [self.version], [key], [value], None, expiries)

    def put(self, key, value, **options):
        self.storage.apply(self.next_write(key, value, **options))
        self.flush()

    def fill(self):
        """Write to shard 0 with every kind of record, and return its entries."""
        self.put("lasting", "a")
        self.put("expiring", "b", expires_ms=EXPIRES_MS)
        self.put("deleted", "c")
        self.put("deleted", None)
        self.put("extended", "d" * MIN_BASE_BYTES, expires_ms=EXPIRES_MS + 1)
        whole = self.next_write("extended", "d" * MIN_BASE_BYTES + "e", expires_ms=EXPIRES_MS + 1)
        self.storage.apply_appends(whole, SuffixesPart(*whole._replace(values=["e"]), [self.version - 1]))
        self.version += 2
        self.storage.apply_chunk(BackfillPart(0, 2, ["backfilled"], [self.version - 1], ["f"], [EXPIRES_MS + 2]))
        self.storage.adopt(0, [Row(self.version, "taken over", "g", CLIENT, self.version, 0, None, EXPIRES_MS + 3)])
        self.flush()
        return self.entries()

    def entries(self, shard=0):
        return {key: entry for key, entry in self.storage.store.unpacked(shard).items() if entry[1] is not None}

    def set_aside(self, shard=0, changed=1, in_memory=False):
        report = CopyReport(shard, self.storage.store.positions[shard], 2, changed, FIRST_BOOT, 0, False, False)
        self.storage.set_aside(StaleCopy(report, memory=MemoryCopy([])) if in_memory else StaleCopy(report, 0))
        self.wal.repeat_header()
        self.storage.clear_shards({shard})
        self.flush()

    def load(self, *shards):
        """Adopt the stale copies of `shards`, and return the generator of the next load."""
        self.storage.stale.loading.update(shards)
        return self.wal.load_from_memory() or self.wal.load_from_segments(
            lambda segments, _: [append for append in self.appends if append[0] in segments], lambda _: None
        )
