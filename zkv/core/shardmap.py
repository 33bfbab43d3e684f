"""The shard map: which nodes hold which shard, under which epoch. It is an immutable value with a version.

Only the manager changes the map (SAFETY 1); all others replace theirs by a newer one, and ignore older ones. A shard's
`changed` is the map version at which its entry last changed. A lease grant counts for the shard only if the grantor
knew that version (SAFETY 12). The map says which nodes *should* hold a shard; the members decide when it is served.

No version number is used twice. A manager that starts with an old copy of its state, or without its last change, would
repeat the numbers of its predecessor. So each manager begins a new *line* of versions, far above the newest that it
found, and a map lists the lines that led to it. By this list a process sees whether a new map descends from its own.
"""

from __future__ import annotations

import zlib
from array import array
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import xxhash
from msgpack import ExtType

from zkv.core.protocol import wire
from zkv.core.protocol.wire import Malformed, pack_u64, unpack_u64

UP: Final = 0
DOWN: Final = 1
"""Silent for too long, or accused: suspicion only."""
DEAD: Final = 2
"""Proven dead (SAFETY 32), so it can use no lease any more."""

STATE_NAMES: Final = ("up", "down", "dead")

MAX_MAP_VERSION: Final = 2**62
"""Highest version of a map: the manager's state holds 63 bits."""
MAX_ADOPTED_VERSION: Final = MAX_MAP_VERSION // 2
"""Highest version that a manager takes over. Its own lines begin above it, however often it is started."""
TIMELINES_LIMIT: Final = 2 * 256 + 1
"""Most versions in the `line` of a map."""
TIMELINE_GAP: Final = 2**20
"""A new line begins at least this far above the former. How far depends on the manager's boot id, so that two lines
which go on from the same version differ."""
LARGE: Final = 32 * 1024
"""Nodes times shards: see `is_large`."""


COMPRESS_ABOVE_BYTES: Final = 1024
"""A longer column is sent compressed. Its values repeat, so a map of a thousand shards fits into the first packets of a
connection, and arrives a round trip earlier."""
DEFLATED: Final = 1
"""MessagePack's type of a compressed column."""
COLUMN_LIMIT_BYTES: Final = 8 * 65_536


class Member(NamedTuple):
    """One incarnation of a storage node: a name and the boot id of one process lifetime (SAFETY 2)."""

    boot: int
    name: str
    endpoint: str
    zone: str
    weight: float
    state: int
    draining: bool = False
    """Asked to leave: it gets no new shards, and leaves once others hold those that it has."""
    owns_port: bool = False
    """Whether the process itself has bound the port of `endpoint`. Otherwise the port may be a forwarder's, which can
    end without the node."""
    stack: int = 0
    """Identity of the network stack in which it runs; 0: not known. If a port of a stack is closed, or bound by another
    process, the process that had bound it is dead (SAFETY 32)."""
    disk: bool = False
    """Whether a later start of it has its data."""
    former_boots: tuple[int, ...] = ()
    """Earlier members whose data it had when it joined (SAFETY 35)."""
    host: str = ""
    """The machine that it runs on; "": not known."""


class Shard(NamedTuple):
    """The entry of one shard. `replicas[0]` is the primary; all of `replicas` are in sync."""

    epoch: int
    changed: int
    replicas: tuple[int, ...]
    learners: tuple[int, ...] = ()
    wait_list: tuple[int, ...] = ()
    """Members of all sets since the last activation that a primary reported, without those of the present set (SAFETY
    1)."""
    created_epoch: int = 1
    """Epoch at which the shard was last created empty: at formation, or by a reset (SAFETY 33). A node that last knew
    an earlier epoch deletes its data of the shard."""
    withheld: bool = False
    """The operator's placement names no holder: `replicas` keep the data, but no node serves it."""

    @property
    def primary(self) -> int:
        """Boot id of the primary."""
        return self.replicas[0]


def is_large(nodes: int, shards: int) -> bool:
    """Whether a cluster is so large that it pays to plan in slices, to log changes instead of whole maps, and to have
    nodes pass maps on."""
    return nodes * shards > LARGE


def shard_of(key: str | bytes, shards: int) -> int:
    """The shard of a key: xxh3-64 of its bytes (a str key hashes as UTF-8), modulo the number of shards."""
    return xxhash.xxh3_64_intdigest(key.encode() if isinstance(key, str) else key) % shards


def shards_of(keys: Sequence[str | bytes], shards: int) -> list[int]:
    """`shard_of` for a column of keys."""
    digest = xxhash.xxh3_64_intdigest
    kinds = set(map(type, keys))
    if kinds == {str}:
        return [digest(key) % shards for key in map(str.encode, keys)]  # type: ignore[arg-type]
    if kinds == {bytes}:
        return [digest(key) % shards for key in keys]  # type: ignore[arg-type]
    return [shard_of(key, shards) for key in keys]


@dataclass(frozen=True, slots=True)
class ShardMap:
    """A version of the map. `version` 0 with no shards is the map before the cluster has formed."""

    cluster: int
    version: int
    members: Mapping[int, Member]
    shards: tuple[Shard, ...]
    timelines: tuple[int, ...] = (1,)
    """First and last version of each line that led to the present one, then the first version of the present one."""
    _by_primary: dict[int, array[int]] = field(default_factory=dict, init=False, repr=False, compare=False)

    @property
    def by_primary(self) -> Mapping[int, Sequence[int]]:
        """The shards of each primary, ready to be packed. Computed on first use, since most maps never need it."""
        if not self._by_primary and self.shards:
            found: dict[int, list[int]] = defaultdict(list)
            for number, shard in enumerate(self.shards):
                found[shard.primary].append(number)
            self._by_primary.update((primary, array("H", numbers)) for primary, numbers in found.items())
        return self._by_primary

    @classmethod
    def empty(cls, cluster: int = 0) -> ShardMap:
        """The map of a process that knows none yet."""
        return cls(cluster, 0, {}, ())

    def check(self, delta: Delta | None = None) -> None:
        """Raise `Malformed` if the map contradicts itself. `delta`: the change that led to it from a map that was
        checked."""
        if not all(0 < boot < 2**63 and member.stack < 2**63 for boot, member in self.members.items()):
            raise Malformed("a member of the map has an impossible identity")
        shards = self.shards if delta is None or delta.removed else delta.shards.values()
        checked: set[tuple[Any, ...]] = set()
        """Holders that were checked already."""
        for shard in shards:
            roles = shard.replicas, shard.learners, shard.wait_list
            if roles not in checked:
                copies = (*shard.replicas, *shard.learners)
                if not self.members.keys() >= set(copies) or len(set(copies)) < len(copies):
                    raise Malformed("a shard of the map is held by somebody who is no member, or twice by one")
                if not set(shard.replicas).isdisjoint(shard.wait_list):
                    raise Malformed("a shard of the map waits for its own members")
                checked.add(roles)
            if (
                not 1 <= shard.created_epoch <= shard.epoch
                or shard.changed > self.version
                or (shard.withheld and shard.learners)
            ):
                raise Malformed("a shard of the map has epochs or versions that cannot be")

    def descends_from(self, version: int) -> bool:
        """Whether this map descends from `version`."""
        if version >= self.timelines[-1]:
            return version <= self.version
        position = bisect_right(self.timelines, version)
        # True if `version` is in a line, its first and last version included, or older than all known lines.
        return position == 0 or position % 2 == 1 or self.timelines[position - 1] == version

    @property
    def fork_version(self) -> int:
        """The last version of the line before this one; 0 if there is none."""
        return self.timelines[-2] if len(self.timelines) > 1 else 0

    def follows(self, other: ShardMap) -> bool:
        """Whether this map is newer than `other`, and descends from it."""
        return self.version > other.version and self.descends_from(other.version)

    @property
    def living(self) -> set[int]:
        """The members to keep connections to: all that are not proven dead."""
        return {boot for boot, member in self.members.items() if member.state != DEAD}

    def name_of(self, boot: int) -> str:
        """A member's name, or its boot id in hex where it is not in the map."""
        member = self.members.get(boot)
        return member.name if member else f"{boot:016x}"

    def endpoint_of(self, boot: int) -> str | None:
        """A node's endpoint; None if it has left the map."""
        member = self.members.get(boot)
        return None if member is None else member.endpoint

    def with_changes(self, delta: Delta) -> ShardMap:
        """This map with `delta` applied, which must start from this version."""
        if delta.base != self.version or delta.cluster != self.cluster:
            raise ValueError(f"a delta from version {delta.base} does not fit a map of version {self.version}")
        members = dict(self.members)
        for boot in delta.removed:
            members.pop(boot, None)
        members.update((member.boot, member) for member in delta.members)
        shards = list(self.shards)
        if not shards:
            shards = [delta.shards[number] for number in range(len(delta.shards))]
        else:
            for number, shard in delta.shards.items():
                shards[number] = shard
        is_new_timeline = delta.version != delta.base + 1
        timelines = (
            (*self.timelines, delta.base, delta.version)[-TIMELINES_LIMIT:] if is_new_timeline else self.timelines
        )
        return ShardMap(self.cluster, delta.version, members, tuple(shards), timelines)

    def to_wire(self) -> list[Any]:
        """As a MessagePack body. Sets repeat (placement uses few), so shards name them by position in a table."""
        members = _encode_members(self.members.values())
        return [self.cluster, self.version, pack_u64(self.timelines), members, *_encode_shards(self.shards)]

    @classmethod
    def from_wire(cls, body: Any) -> ShardMap:
        """The inverse of `to_wire`; raises `Malformed`."""
        try:
            cluster, version, packed_timelines, members, *columns = body
            table = {member.boot: member for member in _decode_members(members)}
            timelines = tuple(unpack_u64(packed_timelines))
            if len(timelines) % 2 == 0 or list(timelines) != sorted(timelines):
                raise Malformed("the way to a map begins and ends with the first version of a line")
            wire.number(version, MAX_MAP_VERSION)
            return cls(wire.number(cluster), version, table, tuple(_decode_shards(*columns)), timelines)
        except (TypeError, ValueError, IndexError, OverflowError) as error:
            raise Malformed(f"a shard map does not parse: {error}") from error


@dataclass(frozen=True, slots=True)
class Delta:
    """The changes from map version `base` to `version`: entries of shards, members added or altered, members removed. A
    delta whose version is not `base` + 1 begins a line."""

    cluster: int
    base: int
    version: int
    shards: Mapping[int, Shard]
    members: tuple[Member, ...] = ()
    removed: tuple[int, ...] = ()

    def to_wire(self) -> list[Any]:
        """As a MessagePack body."""
        numbers = sorted(self.shards)
        return [
            self.cluster,
            self.base,
            self.version,
            _encode_members(self.members),
            list(self.removed),
            pack_u64(numbers),
            *_encode_shards([self.shards[number] for number in numbers]),
        ]

    @classmethod
    def from_wire(cls, body: Any) -> Delta:
        """The inverse of `to_wire`; raises `Malformed`."""
        try:
            cluster, base, version, members, removed, numbers, *columns = body
            shards = dict(zip(unpack_u64(numbers), _decode_shards(*columns), strict=True))
            cluster, base, version = map(wire.number, (cluster, base, version))
            return cls(
                cluster, base, version, shards, tuple(_decode_members(members)), tuple(map(wire.number, removed))
            )
        except (TypeError, ValueError, IndexError, OverflowError) as error:
            raise Malformed(f"a map delta does not parse: {error}") from error


_MEMORY_MEMBER_FIELDS: Final = Member._fields.index("disk")
"""How many fields are sent of a member that keeps its data in memory only, and names no host."""
_DISK_MEMBER_FIELDS: Final = Member._fields.index("host")
_DEFAULT_EXTRAS: Final = Shard(0, 0, ())[3:]
"""The usual learners, wait list, birth and withholding of an entry. They are not sent."""


def _encode_members(members: Iterable[Member]) -> list[list[Any]]:
    return [
        list(one if one.host else one[: _DISK_MEMBER_FIELDS if one.disk else _MEMORY_MEMBER_FIELDS]) for one in members
    ]


def _decode_members(rows: Any) -> list[Member]:
    members = []
    for boot, name, endpoint, zone, weight, state, draining, owns_port, stack, *optional in rows:
        fields = wire.text(name), wire.text(endpoint), wire.text(zone), wire.real(weight), wire.number(state, DEAD)
        member = Member(wire.number(boot), *fields, bool(draining), bool(owns_port), wire.number(stack))
        if optional:
            disk, former_boots, host = optional if len(optional) > 2 else (*optional, "")
            member = member._replace(
                disk=bool(disk), former_boots=tuple(map(wire.number, former_boots)), host=wire.text(host)
            )
        members.append(member)
    return members


def _encode_shards(shards: Iterable[Shard]) -> list[Any]:
    """Columns: epochs, map versions of the last change, index into the table of sets, the table, rare extras."""
    shards = list(shards)
    table: dict[tuple[int, ...], int] = {}
    chosen = [table.setdefault(shard.replicas, len(table)) for shard in shards]
    extras = [
        [position, list(shard.learners), list(shard.wait_list), shard.created_epoch, shard.withheld]
        for position, shard in enumerate(shards)
        if shard[3:] != _DEFAULT_EXTRAS
    ]
    return [
        _encode_column([shard.epoch for shard in shards]),
        _encode_column([shard.changed for shard in shards]),
        _encode_column(chosen),
        [pack_u64(replicas) for replicas in table],
        extras,
    ]


def _encode_column(values: Sequence[int]) -> bytes | ExtType:
    packed = pack_u64(values)
    return packed if len(packed) <= COMPRESS_ABOVE_BYTES else ExtType(DEFLATED, zlib.compress(packed, 1))


def _decode_column(packed: object) -> list[int]:
    """Raises `Malformed`."""
    if isinstance(packed, ExtType) and packed.code == DEFLATED:
        try:
            packed = zlib.decompressobj().decompress(packed.data, COLUMN_LIMIT_BYTES)
        except zlib.error as error:
            raise Malformed(f"a column cannot be inflated: {error}") from error
    return unpack_u64(packed)


def _decode_shards(epochs: object, changed: object, chosen: object, table: Any, extras: Any) -> list[Shard]:
    sets = [tuple(unpack_u64(row)) for row in table]
    if not all(sets):
        raise Malformed("a shard without replicas")
    columns = _decode_column(epochs), _decode_column(changed), _decode_column(chosen)
    wire.number(max(columns[0], default=0), wire.MAX_EPOCH)
    shards = [Shard(epoch, version, sets[position]) for epoch, version, position in zip(*columns, strict=True)]
    for position, learners, wait, created_epoch, withheld in extras:
        epoch, version, replicas = shards[wire.number(position)][:3]
        learner_boots, wait_list = tuple(map(wire.number, learners)), tuple(map(wire.number, wait))
        wire.number(created_epoch, wire.MAX_EPOCH)
        shards[position] = Shard(epoch, version, replicas, learner_boots, wait_list, created_epoch, bool(withheld))
    return shards
