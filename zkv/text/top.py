"""Format the result of `zkv.monitor.top` as tables, which the command prints and the web page shows."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from zkv.core.key_names import shortened
from zkv.core.text import one_line
from zkv.text.render import byte_count, table

NO_NAMESPACE: Final = "(none)"
OTHER_NAMESPACES: Final = "(others)"
"""Neither is a valid name of a namespace."""
PRINTED_KEY_CHARS: Final = 100
NODES_NAMED: Final = 5

Row = Mapping[str, Any]


class TopTable(NamedTuple):
    """One list. Its first `figures` columns hold numbers."""

    title: str
    head: Sequence[str]
    figures: int
    rows: Sequence[Sequence[str]]


def top_tables(top: Row) -> list[TopTable]:
    """Return the lists. That of users, and the columns for values on disk and for policies, appear only if needed."""
    lists = (top["total"], *top["largest_keys"], *top["largest_collections"])
    size_head = ("size", "on disk") if any(row["disk_bytes"] for row in lists) else ("size",)

    def sizes(row: Row) -> list[str]:
        return [byte_count(row["bytes"]), byte_count(row["disk_bytes"])][: len(size_head)]

    hot = [
        (*(_rate(row[f"{field}_per_s"]) for field in ("operations", "reads", "writes")), *_names(row))
        for row in top["hot_keys"]
    ]
    values = [(*sizes(row), row["node"], *_names(row)) for row in top["largest_keys"]]
    collections = [
        (*sizes(row), f"{row['items']:,}", row["kind"], row["node"], *_names(row)) for row in top["largest_collections"]
    ]
    others = []
    if any(top["other_namespaces"].values()):
        others.append({"namespace": OTHER_NAMESPACES, **top["other_namespaces"]})
    policy_head = ("quota", "eviction") if any("eviction" in row for row in top["namespaces"]) else ()

    def described(row: Row) -> tuple[str, ...]:
        return _namespace(row), *policy_cells(row)[: len(policy_head)]

    namespaces = [
        (f"{row['keys']:,}", *sizes(row), _rate(row["operations_per_s"]), *described(row))
        for row in (*top["namespaces"], *others)
    ]
    users = [(_rate(row["operations_per_s"]), row["user"]) for row in top["users"]]
    count = len(size_head)
    names = ("namespace", "key")
    tables = [
        TopTable("Hottest keys", ("ops/s", "reads/s", "writes/s", *names), 3, hot),
        TopTable("Largest keys", (*size_head, "node", *names), count, values),
        TopTable("Largest collections", (*size_head, "items", "kind", "node", *names), count + 1, collections),
        TopTable("Namespaces", ("keys", *size_head, "ops/s", "namespace", *policy_head), count + 2, namespaces),
    ]
    if users:
        tables.append(TopTable("Users", ("ops/s", "user"), 1, users))
    return tables


def policy_cells(row: Row) -> tuple[str, str]:
    """Return the quota and the eviction policy of a namespace, or a dash for what it lacks."""
    quota_bytes = row.get("quota_bytes")
    return "-" if quota_bytes is None else byte_count(quota_bytes), row.get("eviction") or "-"


def _rate(per_s: float) -> str:
    return f"{per_s:,.0f}" if per_s >= 10 or not per_s else f"{per_s:.1f}"


def _namespace(row: Row) -> str:
    return one_line(row["namespace"] or NO_NAMESPACE)


def _names(row: Row) -> tuple[str, str]:
    return _namespace(row), row["label"]


def top_warnings(top: Row) -> list[str]:
    """Return a sentence for each reason why the lists are incomplete."""
    nodes = top["missing_nodes"]
    lines = [f"{node['node']} {node['reason']}, so its keys are missing" for node in nodes[:NODES_NAMED]]
    if len(nodes) > NODES_NAMED:
        lines.append(f"the keys of {len(nodes) - NODES_NAMED} more nodes are missing")
    return lines + coverage_warnings(top)


def coverage_warnings(sizes: Row) -> list[str]:
    """Return a sentence if the sizes of namespaces do not count each shard exactly once."""
    if sizes["counted_shards"] < sizes["shards"]:
        return [f"the sizes of namespaces cover only {sizes['counted_shards']} of {sizes['shards']} shards"]
    if sizes["counted_shards"] > sizes["shards"]:
        return ["shards have moved since they were counted, so the sizes of namespaces include some twice"]
    return []


def top_footnote(top: Row) -> str:
    """Say what the figures mean."""
    how = "counted" if top["is_exact"] else "estimated from a sample"
    return (
        f"Rates are sampled over up to 10 s. Sizes are of one replica. Namespaces were {how} {top['age_s']:.0f} s ago."
    )


def top_text(top: Row) -> str:
    """Return the lists as plain text."""
    parts = []
    for title, head, figures, rows in top_tables(top):
        cells = [[shortened(cell, PRINTED_KEY_CHARS) for cell in row] for row in (head, *rows)]
        for column in range(figures):
            width = max(len(row[column]) for row in cells)
            for row in cells:
                row[column] = row[column].rjust(width)
        parts.append(f"{title}\n{table(cells[0], cells[1:])}" if rows else f"{title}: none")
    return "\n\n".join([*parts, top_footnote(top)])
