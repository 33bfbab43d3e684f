"""Records what the clients of a campaign saw: each operation on each key with its times, in files for the checks at the
end.

A call is recorded when it returns from the connection, below the client's interface. So the pages of a scan, the
deletes of a flush and the steps of a pipeline are recorded like any other operation. (`load.describe_mismatch` checks what
the client makes of the answers.) Rows have the fields of `zkv.linearizability.Operation`. The rows of a *group*, the keys
of one kind and one generation (`plain-0007-…`), are in one directory and are checked together, so a check needs no more
memory than one group takes.

Times are of the monotonic clock, which the processes of one machine share, in milliseconds since the run began.
"""

from __future__ import annotations

import asyncio
import threading
import time
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import msgpack

from zkv.client import AsyncClient, Client
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.protocol import wire
from zkv.linearizability import NOT_DONE, NOT_REPORTED, OK, UNKNOWN, replaced_value
from zkv.runtime.client.async_connection import AsyncConnection
from zkv.runtime.client.shared_connections import ConnectionRetired, ConnectionUser, open_connection
from zkv.runtime.client.sync_connection import Connection
from zkv.values import TYPED

C = TypeVar("C", Connection, AsyncConnection)

KEY_KINDS: Final = ("plain", "raw", "ttl", "count", "log")
"""Prefixes of the keys' names; "raw" keys are bytes. `zkv.linearizability` has checks of its own for the last three."""
FLUSH_BYTES: Final = 32 * 1024
"""A group's rows are written to its file when they take so much memory."""
KNOWN_LIMIT: Final = 20_000
PADS: Final = (0, 8, 60, 900)
BIG: Final = "big"
"""Prefix of the names of large values."""
BIG_BYTES: Final = 3000


class CallResults(NamedTuple):
    """The results of a call."""

    versions: Sequence[int]
    values: Sequence[Any]
    statuses: Sequence[int]
    failures: frozenset[int]
    """Positions of the operations that failed."""


last_results: ContextVar[CallResults] = ContextVar("last_answers")
"""The results of the last call in this thread or task."""


class Row(NamedTuple):
    """One operation."""

    client: str
    kind: str
    key: str
    start_ms: float
    value: Any
    end_ms: float | None
    """None: the operation may still take effect."""
    outcome: str
    version: int | None
    existed: bool
    stale: bool
    saw: list[Any]
    """What a write says it replaced, as the only item; empty if it does not say."""
    result: Any
    ttl_ms: float
    there: bool = False
    """Of a read: it showed only that there is a value, and its version."""
    left_ms: float | None = None
    """Of a read of the time to live: what is left of it, negative for ever; None if the read did not show it."""


class EventRow(NamedTuple):
    """An event of a watch."""

    stretch: str
    """Name of the part of the watch that it belongs to."""
    key: str
    version: int
    kind: int
    value: Any
    end_ms: float


def value_of(name: str) -> Any:
    """The value with this name. Its type and size follow from the name."""
    digest = zlib.crc32(name.encode())
    pad = BIG_BYTES if name.startswith(BIG) else PADS[digest % len(PADS)]
    filling = "x" * pad
    form = digest >> 8 & 3
    if form == 0:
        return f"{name}:{filling}"
    if form == 1:
        return f"{name}:{filling}".encode()
    return [name, filling] if form == 2 else {"name": name, "filling": filling}


def name_of(value: Any) -> str:
    """The name of a value. A damaged value gets a name that no value was put with."""
    try:
        if isinstance(value, str):
            name = value.partition(":")[0]
        elif isinstance(value, bytes):
            name = value.partition(b":")[0].decode()
        else:
            name = value[0] if isinstance(value, list) else value["name"]
        whole = value_of(name) == value
    except (TypeError, ValueError, LookupError, AttributeError):
        whole = False
    return name if whole else f"damaged: {value!r:.80}"


def group_of(key: str) -> str:
    """`plain-0007-12` -> `plain-0007`; "" for keys outside these groups."""
    group = key.rpartition("-")[0]
    return group if group.partition("-")[0] in KEY_KINDS else ""


def text_of(key: str | bytes) -> str:
    """A key as it is in the records: always a str."""
    return key.decode() if isinstance(key, bytes) else key


def history_value(key: str, value: Any) -> Any:
    """A stored value as the history has it: its name, or for counters and logs the value itself."""
    if value is None or key.startswith(("count", "log")):
        return value
    return name_of(value)


class Recorder:
    """The records of one process. Safe to share between threads."""

    def __init__(self, directory: Path, client: str, began_ns: int) -> None:
        self.client = client
        self.directory = directory
        self.began_ns = began_ns
        self.counts: Counter[str] = Counter()
        """Operations by kind."""
        self.known: dict[str, int] = {}
        """Key -> the version that was seen last."""
        self.closed_groups: set[str] = set()
        """Groups that are not recorded any more, because their keys are being deleted."""
        self._lock = threading.Lock()
        self._buffers: dict[str, bytearray] = defaultdict(bytearray)

    def now_ms(self) -> float:
        """Time since the run began."""
        return (time.monotonic_ns() - self.began_ns) / 1e6

    def note(self, what: str, **fields: Any) -> None:
        """Record something that belongs to no single group."""
        self._write("", {"what": what, "client": self.client, **fields})

    def violation(self, text: str) -> None:
        """Record a violation."""
        self.note("violation", text=text, at_ms=self.now_ms())

    def event(self, row: EventRow) -> None:
        """Record an event of a watch."""
        if group := group_of(row.key):
            self._write(group, row)

    def record_call(self, call: Call, start_ms: float) -> None:
        """Record a call that returned."""
        versions, values, statuses, _ = call.columns()
        last_results.set(CallResults(versions, values, statuses, frozenset(call.failures)))
        end_ms = self.now_ms()
        if call.op in (operations.SCAN, operations.SURVEY):
            self._take_pages(call, start_ms, end_ms)
        elif call.op != operations.WATCH:
            self._take_operations(call, start_ms, end_ms)

    def record_abandoned(self, call: Call, start_ms: float) -> None:
        """Record a call that ended with an exception: the outcome of its writes is unknown."""
        for place, key in enumerate(call.keys):
            op = call.op if isinstance(call.op, int) else call.op[place]
            if op in operations.WRITES:
                row = self._row(op, text_of(key), start_ms, None if call.values is None else call.values[place])
                self.row(row._replace(ttl_ms=float(call.ttls[place]) if call.ttls else 0.0))

    def read(self, key: str, start_ms: float, end_ms: float, version: int, value: Any) -> None:
        """Record as a read that an entry was seen, in a scan or a dump."""
        seen = history_value(key, value)
        self.row(Row(self.client, "get", key, start_ms, seen, end_ms, OK, version, True, False, [], None, 0.0))

    def row(self, row: Row) -> None:
        """Record a row, unless its key is in no group or its group is being deleted."""
        group = group_of(row.key)
        if group and group not in self.closed_groups:
            self._write(group, row)

    def close(self) -> None:
        """Write all buffered rows to their files."""
        with self._lock:
            for group in list(self._buffers):
                self._flush(group)

    # --- calls -----------------------------------------------------------------------------------------------------

    def _take_operations(self, call: Call, start_ms: float, end_ms: float) -> None:
        versions, values, statuses, _ = call.columns()
        newest: dict[str, int] = {}
        for place, raw in enumerate(call.keys):
            key = text_of(raw)
            op = call.op if isinstance(call.op, int) else call.op[place]
            row = self._row(op, key, start_ms, None if call.values is None else call.values[place])
            if call.ttls is not None:
                row = row._replace(ttl_ms=float(call.ttls[place]))
            failure = call.failures.get(place)
            if failure is not None:
                ended = row.kind == "get" or not failure.unknown
                outcome = UNKNOWN if failure.unknown else NOT_DONE
                self.row(row._replace(end_ms=end_ms if ended else None, outcome=outcome))
                self.counts["failed" if ended else "outcome unknown"] += 1
                continue
            self.counts[operations.TABLE[op].name] += 1
            if call.ack == wire.ACK_PRIMARY and op in operations.WRITES:
                self.row(row)  # it is lost if its primary dies too early (SAFETY 27)
                continue
            row = row._replace(end_ms=end_ms, version=versions[place], existed=statuses[place] == wire.OK)
            operand = 0 if call.operands is None else call.operands[place]
            row = self._with_reply(row, op, operand, statuses[place], values[place])
            self.row(row)
            if row.outcome != OK:
                continue
            self._remember(key, versions[place])
            writes = row.kind != "get" and row.existed
            if isinstance(call.op, bytes) and versions[place]:
                # Operations of one call on one key take effect in their order.
                before, newest[key] = newest.get(key, 0), versions[place]
                if versions[place] < before or (versions[place] == before and writes):
                    self.violation(f"operations of one call went out of order: {row}")

    def _row(self, op: int, key: str, start_ms: float, value: Any) -> Row:
        """The row of an operation whose outcome is not known yet."""
        kind = operations.TABLE[op].effect
        word: Any = None
        if kind == "put":
            word = name_of(TYPED.decode(value))
        elif kind == "append":
            word = value.strip()
        elif kind == "incr":
            word = value
        return Row(self.client, kind, key, start_ms, word, None, UNKNOWN, None, True, False, [], None, 0.0)

    def _with_reply(self, row: Row, op: int, operand: int, status: int, value: Any) -> Row:
        """Complete a row with what the answer says besides the version."""
        row = row._replace(outcome=OK, stale=op == operations.GET_STALE)
        if status == wire.NO_ROOM:
            self.counts["refused for want of memory"] += 1
            return row._replace(outcome=NOT_DONE)
        if status not in (wire.OK, wire.UNMET):
            self.violation(f"an answer with status {status}: {row}")
        self.counts["conditions that failed"] += status == wire.UNMET
        if op == operations.TTL:
            return row._replace(there=value is not None, left_ms=value)
        if op == operations.EXISTS:
            if type(value) is not bool:
                self.violation(f"neither there nor not there: {row}")
            return row._replace(there=bool(value))
        if row.kind == "get":
            return row._replace(value=history_value(row.key, TYPED.decode(value)))
        if row.kind in ("incr", "append"):
            if value is None and row.existed:
                self.violation(f"the result of a write is gone: {row}")
            return row._replace(result=value)
        if op == operations.PUT_IF_VERSION and not row.existed and row.version == operand and operand:
            self.violation(f"a condition failed although it held: {row}")
        saw = replaced_value(op, operand, value)
        if saw is NOT_REPORTED:
            return row
        returned = operations.TABLE[op].result == operations.PREVIOUS_VALUE
        return row._replace(saw=[history_value(row.key, TYPED.decode(saw)) if returned else saw])

    def _take_pages(self, call: Call, start_ms: float, end_ms: float) -> None:
        """Record the entries of a scan as reads. (Those of a dump are recorded from its file.)"""
        (mode, *_) = call.operands if call.op == operations.SURVEY else call.values  # type: ignore[misc]  # they have them
        mode &= (1 << wire.SCAN_MODE_BITS) - 1
        if mode != wire.SCAN_ENTRIES or call.failures:
            return
        for page in call.columns()[1]:
            keys, versions, values, _, _, _ = page
            if not keys:
                continue
            for key, version, value in zip(keys, wire.unpack_u64(versions), values, strict=True):
                self.counts["entries scanned"] += 1
                self.read(text_of(key), start_ms, end_ms, version, TYPED.decode(value))

    def _remember(self, key: str, version: int) -> None:
        if len(self.known) > KNOWN_LIMIT:
            self.known.clear()
        self.known[key] = version

    # --- files -----------------------------------------------------------------------------------------------------

    def _write(self, group: str, content: Any) -> None:
        packed = msgpack.packb(content)
        with self._lock:
            buffer = self._buffers[group]
            buffer += packed
            if len(buffer) >= FLUSH_BYTES or not group:
                self._flush(group)

    def _flush(self, group: str) -> None:
        directory = self.directory / (group or "notes")
        directory.mkdir(parents=True, exist_ok=True)
        with (directory / self.client).open("ab") as file:
            file.write(self._buffers.pop(group))


def read_records(directory: Path) -> Iterable[Any]:
    """What all processes wrote about one group."""
    for path in sorted(directory.iterdir()) if directory.is_dir() else ():
        with path.open("rb") as file:
            yield from msgpack.Unpacker(file, max_buffer_size=0, strict_map_key=False)


# --- clients that record their calls ------------------------------------------------------------------------------


class RecordingConnection(Connection):
    """Records each call."""

    recorder: Recorder

    def perform(self, call: Call, user: ConnectionUser) -> None:
        """Run one call to its end."""
        start_ms = self.recorder.now_ms()
        try:
            super().perform(call, user)
        except ConnectionRetired:
            raise  # nothing of the call was done, and the client repeats it
        except BaseException:
            self.recorder.record_abandoned(call, start_ms)
            raise
        self.recorder.record_call(call, start_ms)


class RecordingClient(Client):
    """A client whose calls are all recorded."""

    def __init__(self, manager: str, recorder: Recorder, **options: Any) -> None:
        self.recorder = recorder
        super().__init__(manager, **options)

    def _connect(self, *, aside: int = 0) -> Connection:
        return _recording_connection(RecordingConnection, self, aside=aside)


class RecordingAsyncConnection(AsyncConnection):
    """Records each call."""

    recorder: Recorder

    async def perform(self, call: Call, user: ConnectionUser) -> None:
        """Run one call to its end."""
        start_ms = self.recorder.now_ms()
        try:
            await super().perform(call, user)
        except ConnectionRetired:
            raise  # nothing of the call was done, and the client repeats it
        except BaseException:
            self.recorder.record_abandoned(call, start_ms)
            raise
        self.recorder.record_call(call, start_ms)


class RecordingAsyncClient(AsyncClient):
    """A client whose calls are all recorded."""

    def __init__(self, manager: str, recorder: Recorder, **options: Any) -> None:
        self.recorder = recorder
        super().__init__(manager, **options)

    def _connect(self) -> AsyncConnection:
        return _recording_connection(RecordingAsyncConnection, self, loop=asyncio.get_running_loop())


def _recording_connection(kind: type[C], client: Any, **options: Any) -> C:
    """A new connection that only this recording client uses."""
    connection: Any = open_connection(kind, client.manager, **client._connection_options(), **options)
    connection.recorder = client.recorder
    connection.add_user(client._user)
    recording: C = connection
    return recording
