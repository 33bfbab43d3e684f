"""Describe the stale copies from which an operator can continue lost shards."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from zkv.text.render import as_text, counted

ADOPT_COMMAND: Final = "`zkv admin adopt-shards --all-lost`"
_COPIES_SHOWN: Final = 10


def describe_copy(copy: Mapping[str, Any]) -> str:
    """Return where an item of `stale_copies` is, and how old. The text follows "the copy"."""
    if copy["restored"]:
        age = "was started on a copied directory or a backup"
    elif copy["out_of_sync_ms"] is None:
        age = "fell out of sync at an unknown time"
    else:
        age = time.strftime("fell out of sync at %Y-%m-%d %H:%M:%S", time.localtime(copy["out_of_sync_ms"] // 1000))
    text = f"on {as_text(copy['node'])}, which {age}"
    if copy["incomplete"]:
        text += ", and whose WAL is INCOMPLETE, so that earlier writes may be missing too"
    other = copy["later_writes_on"]
    if other:
        text += f"; {as_text(other)} has later writes, but its copy may have gaps (--node chooses it)"
    return text


def stale_copy_lines(copies: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the lines of a status that name the newest copies of the lost shards."""
    lines = []
    for copy in copies[:_COPIES_SHOWN]:
        subject = "the newest whole copy" if copy["later_writes_on"] else "the newest copy"
        lines.append(f"{subject} of {counted(len(copy['shards']), 'lost shard')} is {describe_copy(copy)}")
    if len(copies) > _COPIES_SHOWN:
        lines.append("`zkv status --json` lists the copies of further lost shards")
    return lines


def absent_disks(status: Mapping[str, Any]) -> list[str]:
    """Return the names of the nodes in a status that have a disk and are not up."""
    up = {node["name"] for node in status["nodes"] if node["state"] == "up"}
    return sorted({node["name"] for node in (*status["nodes"], *status["missing_nodes"]) if node["disk"]} - up)
