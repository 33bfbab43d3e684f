"""List the keys of each namespace in each shard, and keep exact totals of the namespaces that are *tracked*.

The lists let a scan or an eviction visit one namespace without passing over the keys of others. A list costs memory and
time for each new key, and a namespace that holds most of the node's entries would gain little from it. One such
namespace therefore stays *unlisted*. Keys outside namespaces count as the namespace "", which is unlisted at first.

The list of a tracked namespace also has the size with which each key is counted in the totals. Measuring a key again is
therefore always harmless, so writes need not know how far the first count has come.

All other lists are *optional*, because they only make scans faster. They do not count against the memory limit. They
use memory that the data leaves free, and the ledger gives them up when the data needs it (`fit_into`).

Invariants, which hold between any two changes of the store:

1. If `is_listed(namespace)`, its list in a shard has exactly its keys in that shard's table, including tombstones.
2. If `is_counted(namespace)`, its totals in a shard are the sum of `quota_size_of` over its keys, and the number of
   those that exist. Members count with the header that names their generation, so garbage and tombstones do not count.
   A stream that is trimmed by size counts neither as bytes nor as a key (see `collections.short_lived`).

Members of collections are in no list, because they are found through their collection. While a namespace has no
complete lists, its scans read the whole tables.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from types import MappingProxyType
from typing import Any, Final, Protocol

from zkv.core.keys import INTERNAL_PREFIXES, PARTITION_TYPES, with_partition_prefix
from zkv.core.namespaces import MARKER, MARKER_BYTES, common_owner, owner_of, prefix_of
from zkv.core.node.entries.sizes import add_to
from zkv.core.node.storage.chores import CHANGE_COST, STEP_COST, Chore, Chores, fits_into_step, pop_portion, portions
from zkv.core.node.storage.copies import Copier
from zkv.core.node.storage.split_dict import SPLIT_AT_ONCE_KEYS, LargeDict, SplitDict
from zkv.core.node.storage.tables import Key, rotate

LISTED_KEY_BYTES: Final = 48
"""Memory of a key in a list: its slot in a dict, given that half of the slots are free on average."""
LIST_BYTES: Final = 256
"""Memory of a list besides its keys."""
REVIEW_KEYS: Final = 1024
"""The unlisted namespace is chosen again whenever a listed one has grown by this many keys. A store with fewer entries
is scanned quickly without any list."""
MIN_UNLISTED_SHARE: Final = 0.25
"""The unlisted namespace is listed when its keys are less than this fraction of all entries."""
MEASURE_COST: Final = 24
"""The cost of listing and measuring one key (see `chores`)."""
_SHARED_SIZES: Final = tuple(range(4096))
"""The lists share these objects, so that the size of a small entry takes no memory of its own."""
_OPTIONAL: Final = MARKER
"""Stands for all namespaces that are not tracked, in the request for a pass. No namespace has this name."""
_NO_KEYS: Final[Mapping[Any, Any]] = MappingProxyType({})

KeyList = LargeDict[int]
"""Key -> the size with which it is counted. That is 0 for a tombstone, and in a namespace that is not tracked."""


class LedgerSource(Protocol):
    """The parts of the `Store` that its ledger uses."""

    bytes: int
    chores: Chores
    copier: Copier
    positions: dict[int, int]

    def view(self, shard: int) -> Mapping[Key, Any]:
        """Return all entries of a shard."""

    def quota_size_of(self, shard: int, key: Key) -> int:
        """Return the size with which a quota counts a key."""

    def count(self) -> int:
        """Return the number of entries."""

    def count_keys(self) -> int:
        """Return the number of entries that are not members of collections."""


class Account:
    """The totals of one tracked namespace. Only the `Ledger` changes them. Shards without its keys are not listed."""

    __slots__ = ("bytes", "keys", "own_bytes", "own_keys")

    def __init__(self) -> None:
        self.bytes: dict[int, int] = {}
        """Shard -> the size of the namespace's keys, in memory and on disk, with the members of its collections."""
        self.keys: dict[int, int] = {}
        """Shard -> the number of its keys."""
        self.own_bytes = 0
        self.own_keys = 0
        """The sums of `bytes` and `keys` over the shards that were last passed to `Ledger.set_own_shards`."""


class Ledger:
    """The lists and totals of one store, which reports every change of its tables here."""

    __slots__ = (
        "_counts",
        "_given_up_bytes_per_key",
        "_in_pass",
        "_lists",
        "_own_shards",
        "_store",
        "_unlisted_starts",
        "_waiting",
        "accounts",
        "index_bytes",
        "optional_bytes",
        "unlisted",
    )

    def __init__(self, store: LedgerSource) -> None:
        self._store = store
        self.accounts: dict[str, Account] = {}
        """The tracked namespaces. Read-only for other classes."""
        self.index_bytes = 0
        """The memory of the lists. It is a part of the store's `bytes`, but not of any account."""
        self.optional_bytes = 0
        """The part of `index_bytes` that belongs to namespaces that are not tracked."""
        self._given_up_bytes_per_key = 0.0
        """What the optional lists took for each key of the store when they were given up, or 0 while they are kept."""
        self.unlisted: str | None = ""
        self._unlisted_starts: dict[type, Any] = _starts_of(None)
        """Key type -> the beginnings of the stored keys that need no list, if the unlisted namespace has a name."""
        self._lists: dict[int, dict[str, KeyList]] = {}
        """Shard -> namespace -> its list. No list is empty."""
        self._counts: dict[str, int] = {}
        """Namespace -> the length of all its lists, including those of cleared shards that are not freed yet."""
        self._in_pass: set[str] = set()
        self._waiting: set[str] = set()
        """The namespaces whose keys the present pass over the tables is adding, and those that need the next pass."""
        self._own_shards: frozenset[int] = frozenset()

    # --- tracked namespaces -------------------------------------------------------------------------------------------

    def track(self, namespaces: Collection[str]) -> None:
        """Track exactly these namespaces from now on. Chores count the keys that a new one already has."""
        for namespace in sorted(self.accounts.keys() - namespaces):
            self._drop_lists(namespace)  # their sizes would become stale
            del self.accounts[namespace]
            self._request_pass(namespace)
        for namespace in sorted(set(namespaces) - self.accounts.keys()):
            may_have_keys = namespace in self._counts or not self.is_listed(namespace)
            self.optional_bytes -= _size_of([lists[namespace] for lists in self._lists.values() if namespace in lists])
            self.accounts[namespace] = Account()
            if namespace == self.unlisted:
                self._set_unlisted(None)
            elif may_have_keys:
                self._request_pass(namespace)

    def is_counted(self, namespace: str) -> bool:
        """Return whether a namespace is tracked and its account is complete. Until then, the totals are too low."""
        return namespace in self.accounts and self.is_listed(namespace)

    def set_own_shards(self, shards: Iterable[int]) -> None:
        """Choose the shards over which each account keeps `own_bytes` and `own_keys`."""
        own = frozenset(shards)
        self._own_shards = own
        for account in self.accounts.values():
            account.own_bytes = sum(map(account.bytes.__getitem__, own.intersection(account.bytes)))
            account.own_keys = sum(map(account.keys.__getitem__, own.intersection(account.keys)))

    def rotate(self, namespace: str, shard: int, count: int) -> list[Key]:
        """Do what `Store.rotate` does among the keys of a tracked namespace, which include its tombstones."""
        keys = self._lists.get(shard, _NO_KEYS).get(namespace)
        return rotate(keys, count) if keys else []

    # --- lists --------------------------------------------------------------------------------------------------------

    def is_listed(self, namespace: str) -> bool:
        """Return whether the lists of a namespace are complete."""
        if namespace not in self.accounts and (self._given_up_bytes_per_key or self._needs_pass(_OPTIONAL)):
            return False
        return namespace != self.unlisted and not self._needs_pass(namespace)

    def _needs_pass(self, namespace: str) -> bool:
        return namespace in self._in_pass or namespace in self._waiting

    def keys_in(self, namespace: str, shard: int) -> Collection[Key]:
        """Return the list of a namespace in a shard. This is not a copy, and it is valid only until the next write."""
        keys: Collection[Key] = self._lists.get(shard, _NO_KEYS).get(namespace, ())
        return keys

    def counts_in(self, namespace: str, shards: Sequence[int]) -> list[int]:
        """Return the length of `keys_in` for each of `shards`."""
        if namespace not in self._counts:
            return [0] * len(shards)
        return [len(self._lists.get(shard, _NO_KEYS).get(namespace, ())) for shard in shards]

    def review(self, grown: str | None = None) -> None:
        """List the unlisted namespace if it has become a small part of the store, or unlist `grown` if it is most.

        The ledger calls this as its lists grow. Others call it when members are added, and from time to time.
        """
        if not self._counts or self._given_up_bytes_per_key:
            return
        entries = self._store.count()
        if entries < REVIEW_KEYS:
            return
        if grown is not None and grown not in self.accounts and 2 * self._counts.get(grown, 0) > entries:
            self._set_unlisted(grown)
        elif self.unlisted is not None:
            # The number of listed keys follows from the memory of the lists.
            listed = (self.index_bytes - LIST_BYTES * sum(map(len, self._lists.values()))) // LISTED_KEY_BYTES
            if self._store.count_keys() - listed < MIN_UNLISTED_SHARE * entries:
                self._set_unlisted(None)

    def fit_into(self, room_bytes: float) -> None:
        """Give up the optional lists if they exceed `room_bytes`, and make them again once they would take half."""
        if self.optional_bytes > room_bytes:
            self._given_up_bytes_per_key = self.optional_bytes / max(1, self._store.count_keys())
            self._grow(_OPTIONAL, -self.optional_bytes)
            for shard, lists in self._lists.items():
                self._lists[shard] = {name: lists.pop(name) for name in sorted(lists.keys() & self.accounts.keys())}
                self._store.chores.add(self._free_cleared(lists))
        elif self._given_up_bytes_per_key and 2 * self._given_up_bytes_per_key * self._store.count_keys() <= room_bytes:
            self._given_up_bytes_per_key = 0.0
            self._request_pass(_OPTIONAL)

    def _set_unlisted(self, namespace: str | None) -> None:
        starts = _starts_of(namespace)
        former = self.unlisted
        self.unlisted = namespace
        self._unlisted_starts = starts
        if namespace is not None:
            self._drop_lists(namespace)
        if former is not None:
            self._request_pass(former)

    def _drop_lists(self, namespace: str) -> None:
        dropped = [lists.pop(namespace) for lists in self._lists.values() if namespace in lists]
        count = sum(map(len, dropped))
        add_to(self._counts, namespace, -count)
        self._grow(namespace, -_size_of(dropped))
        if not fits_into_step(count):
            self._store.chores.add(_empty_all(dropped))

    def _grow(self, namespace: str, size: int) -> None:
        if namespace not in self.accounts:
            self.optional_bytes += size
        self.index_bytes += size
        self._store.bytes += size

    # --- changes of the store -----------------------------------------------------------------------------------------

    def _listed_owner(self, key: Any) -> str | None:
        """Return the namespace of a key, or None if the key needs no list."""
        if self.unlisted == "":
            marker = MARKER if type(key) is str else MARKER_BYTES
            if not key.startswith(marker):
                return None
        elif key.startswith(self._unlisted_starts[type(key)]):
            return None
        namespace = owner_of(key)
        return None if namespace == self.unlisted else namespace

    def are_unlisted(self, keys: Sequence[Any]) -> bool:
        """Return True if certainly no key of a column needs a list. For most columns this is a loop in C."""
        if self.unlisted != "":
            return self.unlisted is not None and common_owner(keys) == self.unlisted
        try:
            if type(keys[0]) is str:
                return MARKER not in "".join(keys)
            return MARKER_BYTES not in b"".join(keys)
        except TypeError:  # there are both str and bytes keys
            return False

    def add(self, shard: int, key: Key) -> None:
        """Record that a key is in its table."""
        namespace = self._listed_owner(key)
        if namespace is not None:
            self._add(namespace, shard, key)

    def add_all(self, shards: Sequence[int], keys: Sequence[Any]) -> None:
        """Do what `add` does for columns of shards and keys."""
        common = common_owner(keys)
        for shard, key in zip(shards, keys, strict=True):
            namespace = self._listed_owner(key) if common is None else common
            if namespace is not None and namespace != self.unlisted:
                self._add(namespace, shard, key)

    def add_new(self, namespace: str | None, shard: int, keys: Sequence[Key]) -> None:
        """List and measure distinct keys of one namespace that have just entered their table."""
        is_given_up = self._given_up_bytes_per_key and namespace not in self.accounts
        if namespace is None or namespace == self.unlisted or is_given_up:
            return
        lists = self._lists.setdefault(shard, {})
        listed = lists.setdefault(namespace, {})
        new_list_bytes = 0 if listed else LIST_BYTES
        self._grow(namespace, LISTED_KEY_BYTES * len(keys) + new_list_bytes)
        if isinstance(listed, dict) and len(listed) + len(keys) >= SPLIT_AT_ONCE_KEYS:
            listed = lists[namespace] = SplitDict(listed.items())
        listed.update(zip(keys, repeat(0)))
        add_to(self._counts, namespace, len(keys))
        if namespace in self.accounts:
            for key in keys:
                self._measure(namespace, shard, key)
        # The count has just passed a multiple of `REVIEW_KEYS`.
        if self._counts[namespace] % REVIEW_KEYS < len(keys):
            self.review(namespace)

    def _add(self, namespace: str, shard: int, key: Key) -> None:
        if self._given_up_bytes_per_key and namespace not in self.accounts:
            return
        lists = self._lists.get(shard) or self._lists.setdefault(shard, {})
        keys = lists.get(namespace)
        if keys is None:
            keys = lists[namespace] = {}
        elif key in keys:
            return
        new_list_bytes = 0 if keys else LIST_BYTES
        self._grow(namespace, LISTED_KEY_BYTES + new_list_bytes)
        keys[key] = 0
        count = self._counts.get(namespace, 0) + 1
        self._counts[namespace] = count
        if count % REVIEW_KEYS == 0:
            if isinstance(keys, dict) and len(keys) >= SPLIT_AT_ONCE_KEYS:
                lists[namespace] = SplitDict(keys.items())
            self.review(namespace)

    def remove(self, shard: int, key: Key) -> None:
        """Record that a tombstone has left its table."""
        lists = self._lists.get(shard)
        if not lists:
            return
        namespace = self._listed_owner(key)
        if namespace not in lists:
            return
        keys = lists[namespace]
        if keys.pop(key, None) is None:
            return
        add_to(self._counts, namespace, -1)
        if keys:
            self._grow(namespace, -LISTED_KEY_BYTES)
        else:
            self._grow(namespace, -LISTED_KEY_BYTES - LIST_BYTES)
            del lists[namespace]

    def measure(self, shard: int, key: Key) -> None:
        """Record that the size of a key may have changed."""
        namespace = self._listed_owner(key)
        if namespace in self.accounts:
            self._measure(namespace, shard, key)

    def measure_all(self, shards: Sequence[int], keys: Sequence[Any]) -> None:
        """Do what `measure` does for columns of shards and keys."""
        namespace = common_owner(keys) if keys else None
        if namespace is None:
            for shard, key in zip(shards, keys, strict=True):
                self.measure(shard, key)
        elif namespace in self.accounts:
            for shard, key in zip(shards, keys, strict=True):
                self._measure(namespace, shard, key)

    def _measure(self, namespace: str, shard: int, key: Key) -> None:
        """Bring the size of a listed key up to date, and apply the difference to its namespace's account."""
        keys = self._lists.get(shard, _NO_KEYS).get(namespace)
        # A key that is not listed yet is measured when it is.
        if keys is None:
            return
        former = keys.get(key)
        if former is None:
            return
        size = self._store.quota_size_of(shard, key)
        if size == former:
            return
        keys[key] = _SHARED_SIZES[size] if size < len(_SHARED_SIZES) else size
        account = self.accounts[namespace]
        add_to(account.bytes, shard, size - former)
        created = 0
        if not former:  # only a key that does not count has the size 0
            created = 1
        elif not size:
            created = -1
        if created:
            add_to(account.keys, shard, created)
        if shard in self._own_shards:
            account.own_bytes += size - former
            account.own_keys += created

    def exchange_key(self, shard: int, key: Key) -> None:
        """Make the list hold this object for its key, so that it does not keep the former object in memory."""
        lists = self._lists.get(shard)
        if not lists:
            return
        namespace = self._listed_owner(key)
        if namespace in lists:
            keys = lists[namespace]
            if key in keys:
                keys[key] = keys.pop(key)

    def shrink(self, shard: int) -> Iterator[None]:
        """Replace the short lists of a shard by copies, because a dict never shrinks. Yield after each."""
        for namespace in list(self._lists.get(shard, ())):
            keys = self.keys_in(namespace, shard)
            if keys and fits_into_step(len(keys)):
                self._lists[shard][namespace] = dict(self._lists[shard][namespace].items())
                yield

    def clear(self, shard: int) -> None:
        """Forget a shard whose copy is cleared. A chore frees its lists."""
        for account in self.accounts.values():
            size = account.bytes.pop(shard, 0)
            keys = account.keys.pop(shard, 0)
            if shard in self._own_shards:
                account.own_bytes -= size
                account.own_keys -= keys
        lists = self._lists.pop(shard, None)
        if lists:
            # This subtracts all lists from `optional_bytes`, so the next line adds back those of tracked namespaces.
            self._grow(_OPTIONAL, -_size_of(lists.values()))
            self.optional_bytes += _size_of([lists[name] for name in lists.keys() & self.accounts.keys()])
            self._store.chores.add(self._free_cleared(lists))

    def _free_cleared(self, lists: dict[str, KeyList]) -> Chore:
        while lists:
            namespace, keys = lists.popitem()
            add_to(self._counts, namespace, -len(keys))
            yield from _empty_all([keys])

    # --- passes over the tables ---------------------------------------------------------------------------------------

    def _request_pass(self, namespace: str) -> None:
        """Have the keys that a namespace already has listed and measured."""
        if not self._in_pass and not self._waiting:  # otherwise the chore is already queued
            if not self._store.count():
                return
            self._store.chores.add(self._take_turn(self._run_passes()))
        self._waiting.add(namespace)

    def _take_turn(self, passes: Iterator[int | None]) -> Chore:
        """Advance `passes` by one step's work, or until it yields None. Then let the other chores go first."""
        spent = 0
        for cost in passes:
            if cost is not None:
                spent += cost
            if cost is None or spent >= STEP_COST:
                self._store.chores.add(self._take_turn(passes))
                yield cost or 1
                return
            yield cost

    def _run_passes(self) -> Iterator[int | None]:
        """Yield the cost of each portion, or None to wait for a copy. Writes record the keys that no copy has."""
        store = self._store
        while self._waiting:
            self._in_pass = self._waiting
            self._waiting = set()
            for shard in range(len(store.positions)):
                if not store.view(shard):
                    continue
                copy = store.copier.copy_keys(shard)
                yield copy.count if copy.is_complete else None
                for keys in portions(copy.take_keys()):
                    yield len(keys) + MEASURE_COST * self._visit(shard, keys)
        self._in_pass = set()

    def _visit(self, shard: int, keys: Sequence[Key]) -> int:
        """List and measure those of `keys` that the present pass is for. Return how many had to be examined."""
        is_for_all = _OPTIONAL in self._in_pass
        if not is_for_all:
            common = common_owner(keys)
            if common is not None and common not in self._in_pass:
                return 0  # all of the keys belong to another namespace
        table = self._store.view(shard)
        for key in keys:
            namespace = self._listed_owner(key)
            if namespace is None:
                continue
            if not is_for_all and namespace not in self._in_pass:
                continue
            if key not in table:
                continue  # it has been removed since the keys were copied
            self._add(namespace, shard, key)
            if namespace in self.accounts:
                self._measure(namespace, shard, key)
        return len(keys)


def by_owner(keys: Sequence[Key]) -> Mapping[str | None, Sequence[Key]]:
    """Group one or more keys by their `owner_of`."""
    owner = common_owner(keys)
    if owner is not None:
        return {owner: keys}
    groups: dict[str | None, list[Key]] = defaultdict(list)
    for key in keys:
        groups[owner_of(key)].append(key)
    return groups


def _size_of(lists: Collection[KeyList]) -> int:
    return LISTED_KEY_BYTES * sum(map(len, lists)) + LIST_BYTES * len(lists)


def _starts_of(namespace: str | None) -> dict[type, Any]:
    """Return, for each type of key, the beginnings of internal keys and of the keys in a namespace that has a name."""
    if not namespace:
        return {str: (), bytes: INTERNAL_PREFIXES}
    prefix = prefix_of(namespace).encode("latin-1", "replace")
    tuples = (with_partition_prefix(start, prefix) for start in PARTITION_TYPES)
    own_starts = (prefix, *tuples) if namespace.isascii() else ()
    return {str: prefix_of(namespace), bytes: own_starts + INTERNAL_PREFIXES}


def _empty_all(lists: list[KeyList]) -> Chore:
    for keys in lists:
        while keys:
            yield CHANGE_COST * len(pop_portion(keys, keys.popitem))


def recount(store: LedgerSource, shard: int) -> dict[str, KeyList]:
    """Return, for each namespace, its keys in a shard with their sizes. This reads the whole table."""
    found: dict[str, KeyList] = {}
    for key in store.view(shard):
        namespace = owner_of(key)
        if namespace is not None:
            found.setdefault(namespace, {})[key] = store.quota_size_of(shard, key)
    return found
