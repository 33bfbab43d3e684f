"""An Optuna journal in zkv: `optuna.storages.JournalStorage(JournalBackend(kv))`.

Each record is stored in a key that contains its number. A writer claims the first free number by writing the record
there with `if_absent`, which is a single atomic step. A separate counter would need a second step, and a worker that
crashed between the two would leave a gap that blocks all readers.
"""

from __future__ import annotations

import json
import logging
import zlib
from itertools import takewhile
from typing import Any, Final

from optuna.storages.journal import BaseJournalBackend
from optuna.storages.journal._base import BaseJournalSnapshot  # not exported elsewhere

from zkv import Client, TooLarge
from zkv._release import require_same_release

require_same_release(__name__)

FIRST_PAGE: Final = 2
"""The number of records in the first request of a read. Most reads find only one, the worker's own."""
LARGEST_PAGE: Final = 1024


class JournalBackend(BaseJournalBackend, BaseJournalSnapshot):
    """A journal that any number of threads and processes can share. It can be pickled.

    Args:
        kv: the client, which the caller must close. Its `read` and `ack` are ignored in favour of the strictest modes.
        prefix: the prefix of the journal's keys. Each worker reads all studies in its journal.
        snapshots: save Optuna's state every 100 trials, and start from that instead of the first record. A snapshot is
            a pickle, so any client that can write to the namespace can then run code in the workers.
    """

    def __init__(self, kv: Client, prefix: str = "optuna:", *, snapshots: bool = False) -> None:
        self._kv = kv
        self._prefix = prefix
        self._snapshots = snapshots
        self._taken = 0
        """All record numbers below this one are known to be in use.

        A race between threads may lower it, which costs a read.
        """

    def append_logs(self, logs: list[dict[str, Any]]) -> None:
        for record in [json.dumps(log).encode() for log in logs]:
            number = self._taken
            while not self._kv.put(self._key(number), record, if_absent=True, ack="all"):
                number += 1 + len(self._records(number + 1))
            self._taken = number + 1

    def read_logs(self, log_number_from: int) -> list[dict[str, Any]]:
        records = self._records(log_number_from)
        end = log_number_from + len(records)
        if end > self._taken and (records or self._kv.version(self._key(end - 1))):
            self._taken = end
        return [json.loads(record) for record in records]

    def save_snapshot(self, snapshot: bytes) -> None:
        if self._snapshots:
            try:
                self._kv.put(f"{self._prefix}snapshot", zlib.compress(snapshot, 1))
            except TooLarge as error:  # do not fail the study: the records contain everything
                logging.getLogger(__name__).warning("could not save a snapshot: %s", error)

    def load_snapshot(self) -> bytes | None:
        packed = self._kv.get(f"{self._prefix}snapshot") if self._snapshots else None
        return None if packed is None else zlib.decompress(packed)

    def _records(self, first: int) -> list[bytes]:
        """Return the records from `first` up to the first missing one. Any later ones were written during this read."""
        records: list[bytes] = []
        size = FIRST_PAGE
        while True:
            keys = [self._key(first + len(records) + place) for place in range(size)]
            page = [*takewhile(bool, self._kv.mget(keys, read="primary"))]
            records += page
            if len(page) < size:
                return records
            size = min(8 * size, LARGEST_PAGE)

    def _key(self, number: int) -> str:
        return f"{self._prefix}log:{number}"
