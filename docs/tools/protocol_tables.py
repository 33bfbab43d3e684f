"""Update the tables of docs/internals/protocol.md from the code. `make reference` runs this script.

In a table that follows `<!-- from code: NAME -->`, the rows and all columns but the last come from the code. The last
column is written by hand in the page, and stays with the name in the second column. A test fails if a table is out of
date or a row has no description.
"""

from __future__ import annotations

import inspect
import re
import struct
from collections.abc import Iterable, Iterator
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from types import ModuleType
from typing import Any, Final

from zkv.core import operations, shardmap
from zkv.core.node.collections.verb_table import FUNCTIONS
from zkv.core.protocol import collections, messages, wire
from zkv.core.protocol.collections import VERBS
from zkv.values import codes

PAGE: Final = Path(__file__).parents[1] / "internals" / "protocol.md"
TABLE: Final = re.compile(r"(<!-- from code: (?P<name>\w+) -->\n(?:\|.*\n){2})(?P<rows>(?:\|.*\n)*)")

Row = tuple[object, ...]

_BODIES: Final = {
    wire.MAP: "[cluster, version, timelines, members, epochs, changed, chosen, sets, extras]",
    wire.MAP_DELTA: "[cluster, base, version, members, removed, numbers, epochs, changed, chosen, sets, extras]",
    wire.MAP_PULL: "waits",
    wire.HELLO: "sent",
    wire.VERSION: "version",
    wire.JOIN: "{" + ", ".join(messages.Join._fields) + "}",
    wire.STATUS: "{…}",
    wire.DEAD: "[boot, …]",
    wire.DEAD_ACK: "[boot, …]",
    wire.TAILS: "[tail, …]",
    wire.BATCH: "[part, …]",
}
"""The bodies that are not an array of the fields of a record."""

_INTERNAL_KINDS: Final = (
    "JOIN HEARTBEAT ACTIVE ACTIVE_ACK DEAD DEAD_ACK FILLED FILLED_ACK RENEW RELAY BATCH ACK LEASE GRANT TAIL_PULL "
    "TAILS FENCE FENCED READ_LEASE READ_GRANT READ_RECALL READ_RETURN RESOLVE CACHE_LEASE TALLY_PULL TALLY "
    "DIGEST_PULL DIGESTS WORKING "
    "STATUS_PULL STATUS ADMIN ADMIN_REPLY VERSION_PULL VERSION USERS POLICIES QUOTA_REPORT ALLOWANCES STOP STOP_ACK"
)
"""The messages of nodes, managers, launchers and operators' tools. The page leaves them to `messages`."""

_VERBS_OF_EVERY_KIND: Final = ("length", "clear")
"""The page describes these once, above the table of verbs."""

_LIMITS: Final = {
    "core.protocol.wire": "FRAGMENT_BYTES",
    "core.transport.reassembly": "FRAGMENTS_LIMIT",
    "core.limits": "SHORT_BYTES TTL_LIMIT_MS",
    "runtime.transport.sockets": "NODE_LIMIT_BYTES MANAGER_LIMIT_BYTES MESSAGE_LIMIT_BYTES",
    "core.node.execution.validation": "OPS_LIMIT PAGES_LIMIT",
    "core.node.scans.scan": "PAGE_KEYS PAGE_BYTES REPLY_BYTES",
    "core.node.scans.open_scans": "MAX_SCANS",
    "core.node.waits.watch": "WAIT_MS REPLY_EVENTS POLLS_LIMIT STEP_WORK",
    "core.node.storage.sessions": "RECORDS_LIMIT OPERATIONS_LIMIT",
    "core.node.requests.fair_queue": "SENDER_BYTES",
    "values": "DEPTH_LIMIT",
}
"""Module below `zkv` -> its constants that the page lists, which are those that the author of a client needs."""


def _matching(module: ModuleType, pattern: str) -> list[Row]:
    """Return the value and the name of each integer constant whose name matches."""
    return [(value, name) for name, value in vars(module).items() if type(value) is int and re.fullmatch(pattern, name)]


def _from_to(first: str, last: str) -> list[Row]:
    """Return the integer constants that `wire` defines from `first` on, up to but excluding `last`."""
    rows = _matching(wire, "[A-Z_]+")
    names = [name for _, name in rows]
    return rows[names.index(first) : names.index(last)]


def _header() -> Iterator[Row]:
    fixed = {"magic": f"`{wire.MAGIC.hex(' ')}`", "protocol": wire.PROTOCOL}
    offset = 0
    for name, code in zip((*fixed, *wire.Header._fields), re.findall(r"\d*\w", wire.HEADER.format), strict=True):
        yield offset, name, struct.calcsize(code), fixed.get(name, "")
        offset += struct.calcsize(code)


def _fields(record: Any) -> str:
    return f"[{', '.join(record._fields)}]" if record._fields else "nil"


def kinds() -> Iterator[Row]:
    """Yield the number, the name and the body of every kind of message."""
    for module in iter_modules(messages.__path__, f"{messages.__name__}."):
        import_module(module.name)  # this registers its records
    records = {kind: record for record, kind in reversed(messages.KIND_OF.items())}  # the first of two records wins
    for kind, name in sorted(wire.KIND_NAMES.items()):
        yield kind, name + "*" * (kind in wire.LONG), f"`{_BODIES.get(kind) or _fields(records[kind])}`"


def _statuses() -> Iterator[Row]:
    for code, name in _from_to("OK", "BAD_REQUEST"):
        yield code, name, "final" if code in wire.FINAL_STATUSES else "definite" if code in wire.DEFINITE else "unknown"


def _operation_name(number: int) -> str:
    return operations.TABLE[number].name.upper().replace(" ", "_")


def _verbs() -> Iterator[Row]:
    """Yield each verb with its effect, and with the names that its function gives to the arguments."""
    effects = {code: str(name).lower() for code, name in _matching(collections, "READS|CHANGES|GROWS|POPS")}
    for name, verb in sorted(VERBS.items(), key=lambda item: item[1].kind):
        if name.partition(".")[2] not in _VERBS_OF_EVERY_KIND:
            subject, *arguments = inspect.signature(FUNCTIONS[name]).parameters
            arguments = ["name", *arguments] if subject == "group" else arguments  # see `groups.verb`
            arguments = arguments[: len(verb.arguments)]
            yield effects[verb.effect], name, ", ".join(arguments)


def _limits() -> Iterator[Row]:
    for module, names in _LIMITS.items():
        for name in names.split():
            yield f"{getattr(import_module(f'zkv.{module}'), name):,.0f}", f"`{module.rpartition('.')[2]}.{name}`"


def _tables() -> dict[str, Iterable[Row]]:
    return {
        "header": _header(),
        "kinds": [row for row in kinds() if str(row[1]).rstrip("*") not in _INTERNAL_KINDS.split()],
        "refusals": _from_to("BAD_REQUEST", "REASON_CHARS"),
        "extensions": _matching(codes, "CODE_.*"),
        "states": [(getattr(shardmap, name.upper()), name.upper()) for name in shardmap.STATE_NAMES],
        "operations": [(number, _operation_name(number)) for number in sorted(operations.TABLE)],
        "acks": _matching(wire, "(ACK|WATCH)_.*"),
        "statuses": _statuses(),
        "scans": _matching(wire, "SCAN_[A-Z]+"),
        "events": _matching(wire, "[A-Z]+_EVENT"),
        "verbs": _verbs(),
        "limits": _limits(),
    }


def cells(rows: str) -> list[list[str]]:
    """Split the rows of a Markdown table into cells."""
    return [[cell.strip() for cell in line[1:-1].split("|")] for line in rows.splitlines()]


def updated(page: str) -> str:
    """Return the page with current tables. Raises ValueError if it lacks one."""
    tables = _tables()
    if missing := tables.keys() - {found["name"] for found in TABLE.finditer(page)}:
        raise ValueError(f"{PAGE.name} lacks the tables {sorted(missing)}; mark each with <!-- from code: NAME -->")

    def table(found: re.Match[str]) -> str:
        described = {row[1].rstrip("*"): row[-1] for row in cells(found["rows"])}
        rows = [(*row, described.get(str(row[1]).rstrip("*"), "")) for row in tables[found["name"]]]
        return found[1] + "".join(f"|{'|'.join(map(str, row))}|\n" for row in rows)

    return TABLE.sub(table, page)


if __name__ == "__main__":
    PAGE.write_text(updated(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
