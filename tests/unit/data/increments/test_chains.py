"""The files of a chain: their format, their damage, and the dump that they give. No cluster is involved."""

import io
import random
import tomllib
import tracemalloc
import zlib
from pathlib import Path

import pytest

from tests.support.chains import MemoryFile, contents_of, flattened
from tests.support.dump_files import small_dump
from zkv.core.protocol import wire
from zkv.data.dumping.barrier import Cut
from zkv.data.dumping.output import ShardEnd
from zkv.data.format import BLOCK, INCREMENT_SIGNATURE, START, BadDump, Entries, Head, Reader
from zkv.data.format.summary import verify
from zkv.data.format.writer import BlockWriter
from zkv.data.increments.baseline import Baseline, baseline_of
from zkv.data.increments.chains import BrokenChain, flatten, verify_chain
from zkv.data.increments.format import RECORDS, IncrementWriter, Totals
from zkv.data.increments.links import Link, LinkReader, verify_link
from zkv.data.increments.making import FullOutput, IncrementOutput
from zkv.data.increments.rows import Changes

HEAD = Head(7, 1, 0, "zkv")
VECTORS = Path(__file__).parents[3] / "docs/protocol-vectors.toml"


class Shard:
    """A cluster with one shard, and the chain of its backups."""

    def __init__(self):
        self.rows = {}
        self.position = 0
        self.files = []
        self.baseline = None

    def put(self, key, value):
        self.position += 1
        self.rows[key] = self.position, value, 0

    def delete(self, key):
        self.position += 1
        self.rows.pop(key, None)

    def back_up(self, ephemeral=()):
        sink = io.BytesIO()
        arguments = sink, HEAD._replace(cluster_ms=len(self.files)), lambda: 1000
        output = IncrementOutput(*arguments, self.baseline) if self.baseline else FullOutput(*arguments)
        for shard in output.start(Cut([self.position])):
            since = output.begin(shard)
            assert output.keep(0, wire.pack_u64([version for version, _, _ in self.rows.values() if version <= since]))
            keys = [key for key, (version, _, _) in self.rows.items() if version > since]
            if keys:
                versions, values, expiries = zip(*map(self.rows.get, keys), strict=True)
                output.write(Entries(0, 1, keys, wire.pack_u64(versions), list(values), wire.pack_u64(expiries)))
            output.complete(shard, 1)
        output.finish([ShardEnd(0, 1, self.position, ephemeral)])
        self.baseline = Baseline(output.link, output.shards)
        self.files.append(MemoryFile(f"link{len(self.files)}", sink.getvalue()))
        return output.link


@pytest.fixture
def shard():
    """Return a shard with a chain of four links."""
    shard = Shard()
    for key in "abcd":
        shard.put(key, key.upper())
        shard.back_up()
    return shard


def test_documented_increment_is_read_and_written():
    vectors = tomllib.loads(VECTORS.read_text(encoding="utf-8"))["increment"]
    file, records = (
        bytes.fromhex("".join(line.partition("#")[0] for line in vectors[name].splitlines()))
        for name in ("file", "records")
    )
    changes = Changes(Entries(0, 1, ["a", "b"], wire.pack_u64([0, 6]), [None, 2], bytes(16)), b"\0\1")
    reader = LinkReader(io.BytesIO(file))
    assert list(reader) == [changes]
    assert reader.ends == {0: ShardEnd(0, 1, 7, [])}
    assert reader.link == Link(BLOCK.unpack_from(file, START.size)[2], 99, HEAD, 1000, 1, 120, len(file))
    sink = io.BytesIO()
    writer = IncrementWriter(sink, 99, HEAD)
    writer.changes(changes)
    writer.end(ShardEnd(0, 1, 7, ()))
    writer.foot(Totals(1000, 1, 120))
    for data in (file, sink.getvalue()):  # another zlib may compress them differently
        assert zlib.decompress(data[START.size + BLOCK.size :]) == records


@pytest.mark.parametrize("seed", range(3))
def test_every_point_equals_the_shard_at_its_moment(seed):
    rng = random.Random(seed)
    shard = Shard()
    for _ in range(25):
        for _ in range(rng.randrange(8)):
            key = rng.choice([*"abcdef", b"a", b"b"])
            if rng.random() < 0.4:
                shard.delete(key)
            else:
                shard.put(key, rng.choice([0, False, "", rng.randbytes(20)]))
        ephemeral = rng.sample("abc", rng.randrange(2))
        link = shard.back_up(ephemeral)
        dump = flattened(shard.files)
        assert contents_of(dump) == shard.rows | {0: (shard.position, set(ephemeral))}
        assert (verify(io.BytesIO(dump)).head, link.keys) == (link.head, len(shard.rows))
        assert verify_chain(shard.files)[-1] == link
        if rng.random() < 0.3:
            shard.baseline = baseline_of(shard.files)


def test_rows_that_share_a_version_are_compared_by_their_keys():
    shard = Shard()
    shard.put("a", 1)
    shard.rows["b"] = shard.rows["a"]
    shard.back_up()
    shard.delete("b")
    shard.back_up()
    assert contents_of(flattened(shard.files)) == {"a": (1, 1, 0), 0: (2, set())}


def test_size_at_a_point_follows_that_of_its_dump():
    shard = Shard()
    for first, size in ((0, 100), (500, 10), (0, 300)):
        for number in range(first, 1000):
            shard.put(f"key{number}", bytes(size))
        assert shard.back_up().data_bytes == pytest.approx(len(flattened(shard.files)), rel=0.01)


def test_small_values_take_at_most_three_times_their_size():
    rng = random.Random(1)
    shard = Shard()
    shard.position = 2**60
    keys = [f"k{number}" for number in range(5000)]
    for key in keys:
        shard.put(key, b"")
    shard.back_up()
    changed = rng.sample(keys, 500)
    for key in changed:
        shard.position += rng.randrange(1000)  # the writes to other shards
        shard.put(key, rng.randbytes(1))
    assert shard.back_up().bytes <= 3 * sum(len(key) + 1 for key in changed)


def test_memory_of_a_replay_does_not_grow_with_the_keys_that_have_come_and_gone():
    def peak_bytes(links):
        shard = Shard()
        for link in range(links):
            shard.rows = {}
            for number in range(200):
                shard.put(f"job {link} {number}", 1)
            shard.back_up()
        tracemalloc.start()
        try:
            flatten(shard.files, io.BytesIO())
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(40) < 1.5 * peak_bytes(4)


def blamed(files):
    """Return the name of the file that each reading of a broken chain blames."""
    names = set()
    for read in (verify_chain, flattened, baseline_of):
        with pytest.raises(BrokenChain) as caught:
            read(files)
        assert str(caught.value).startswith(caught.value.file.name)
        names.add(caught.value.file.name)
    (name,) = names
    return name


@pytest.mark.parametrize("number", [0, 2])
def test_every_flipped_bit_and_every_truncation_names_its_link(shard, number):
    good = shard.files[number]
    for at in range(len(good.data)):
        flipped = good.data[:at] + bytes([good.data[at] ^ 1 << at % 8]) + good.data[at + 1 :]
        for data in (flipped, good.data[:at], good.data + b"\0"):
            shard.files[number] = good._replace(data=data)
            with pytest.raises(BrokenChain) as caught:
                verify_chain(shard.files)
            assert caught.value.file.name == good.name


@pytest.mark.parametrize(("numbers", "name"), [((0, 1, 3), "link3"), ((1, 2), "link1"), ((0, 2, 1), "link2")])
def test_link_without_its_parent_is_named(shard, numbers, name):
    assert blamed([shard.files[number] for number in numbers]) == name


def test_link_of_another_chain_is_named(shard):
    other = Shard()
    other.back_up()
    other.back_up()
    assert blamed([shard.files[0], other.files[1]._replace(name="foreign")]) == "foreign"


def test_missing_file_is_named(shard, tmp_path):
    assert blamed([shard.files[0], tmp_path / "gone", shard.files[2]]) == "gone"


def test_manual_dump_is_a_point_but_has_no_baseline():
    files = [MemoryFile("manual", small_dump())]
    summary = verify(io.BytesIO(small_dump()))
    (link,) = verify_chain(files)
    assert (link.keys, link.data_bytes, link.date_ms) == (summary.keys, summary.data_bytes, summary.head.cluster_ms)
    assert (flattened(files), baseline_of(files)) == (small_dump(), None)


def test_increment_is_not_read_as_a_dump(shard):
    with pytest.raises(BadDump, match="increment"):
        Reader(io.BytesIO(shard.files[1].data))


def test_increment_of_a_newer_format_is_refused():
    with pytest.raises(BadDump, match="format 2"):
        verify_link(io.BytesIO(START.pack(INCREMENT_SIGNATURE, 2)))


FIRST = [1, 99, *HEAD]
LAST = [4, 1, 0, 0]


@pytest.mark.parametrize(
    "records",
    [
        5,
        [5],
        [LAST],
        [FIRST, FIRST, LAST],
        [FIRST, [9], LAST],
        [FIRST, [3, 1, 1, 5, []], LAST],
        [FIRST, [2, 0, 1, ["a"], bytes(8), [], bytes(8), b"\1"], LAST],
        [FIRST, [2, 0, 1, [["a"]], bytes(8), [1], bytes(8), b"\1"], LAST],
    ],
)
def test_invalid_records_with_a_valid_checksum_are_refused(records):
    sink = io.BytesIO()
    BlockWriter(sink, START.pack(INCREMENT_SIGNATURE, 1))._write_packed(RECORDS, zlib.compress(wire.pack(records)))
    with pytest.raises(BadDump, match="invalid"):
        verify_link(io.BytesIO(sink.getvalue()))
