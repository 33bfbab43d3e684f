"""Finds the keys of Redis that an import leaves out. zkv has never had them, so Redis has their only copy."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from zkv.core.settings import ClusterSettings
from zkv.data.dump_source.selection import is_coordination_entry
from zkv.data.importing.source import ImportSource
from zkv.data.redis.reader import RedisReader
from zkv.data.redis.server import connect
from zkv.data.staging import temporary_database

Finder = Callable[[Sequence[bytes]], list[bytes]]
"""Returns those of some keys that exist and would be left out."""


@contextmanager
def finding_left_out(url: str, timeout_s: float, settings: ClusterSettings, namespace: str | None) -> Iterator[Finder]:
    """Yield a function that tries to import keys, and discards the result. Raises ZkvError."""
    reader = RedisReader(url, match=None, binary=False, timeout_s=timeout_s, is_live=True)

    def left_out(names: Sequence[bytes]) -> list[bytes]:
        copied = set()
        refused = set()
        with temporary_database() as db:
            staged = ImportSource(db, settings, _no_date, "last")
            for record in reader.read(server, names, _no_date):
                assert not isinstance(record.key, tuple)
                name = record.key.encode() if isinstance(record.key, str) else record.key
                refusal = staged.add_or_skip(record._replace(namespace=namespace))
                if refusal or is_coordination_entry(record.key, record.value):
                    refused.add(name)
                else:
                    copied.add(name)
        suspects = [name for name in names if name in refused or name not in copied]
        types = server.ask([("type", name) for name in suspects])
        return [name for name, type_name in zip(suspects, types, strict=True) if type_name != b"none"]

    with connect(url, timeout_s) as server:
        yield left_out


def _no_date() -> int:
    """Stand in for the clock, because the expiries do not matter here."""
    return 0
