"""Keeps a start that repeats its former options from undoing `zkv admin set` (SAFETY 74).

A script, a unit file or a container gives the same options at every start. The plan therefore records the numbers that
the user last gave, and a setting of `REDUNDANCY` applies only if its value differs from that record.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from zkv.launcher.files.resume import Options


class Repeated(NamedTuple):
    """The result of `replace_repeated`."""

    options: Options
    keeps_replicas: bool = False
    """Whether the cluster's current number of replicas has taken the place of the given one."""
    note: str | None = None


def given_numbers(options: Options) -> dict[str, int]:
    """Return those of the recorded options that were given."""
    numbers = {"nodes": options.nodes, "replicas": options.replicas}
    numbers |= {name: options.settings.get(name) for name in ("min_in_sync", "shards")}
    return {name: number for name, number in numbers.items() if type(number) is int}


def last_given(plan: Mapping[str, Any]) -> dict[str, int]:
    """Return the record in a result of `previous_cluster`. Without one, the last start's replicas count as given."""
    if "given" in plan:
        return dict(plan["given"])
    return dict.fromkeys(("nodes", "replicas"), plan["replicas"]) if "replicas" in plan else {}


def replace_repeated(options: Options, last: Mapping[str, int], current: Mapping[str, Any]) -> Repeated:
    """Return `options` with the values of the `current` cluster in place of those that equal the `last` given ones."""
    given = given_numbers(options)
    repeated = {name for name, number in given.items() if last.get(name) == number}
    ignored = []
    keeps_replicas = False
    replicas = current.get("replicas", 0)
    if 0 < replicas <= current["nodes"] and not options.shard_map:
        keeps_replicas = "replicas" in repeated
        if keeps_replicas and options.replicas != replicas:
            ignored.append(f"--rep {options.replicas}")
            options = replace(options, replicas=replicas)
        is_former_size = bool(ignored) or ("nodes" in repeated and options.replicas in (None, replicas))
        if is_former_size and given.get("nodes", replicas) < replicas:
            ignored.append(f"--nodes {options.nodes}")
            options = replace(options, nodes=None)
    if "min_in_sync" in repeated:
        if given["min_in_sync"] != current["settings"].get("min_in_sync", 0):
            ignored.append(f"--min-in-sync {given['min_in_sync']}")
        others = {name: value for name, value in options.settings.items() if name != "min_in_sync"}
        options = replace(options, settings=others)
    note = (
        f"this start ignores {' and '.join(ignored)}, because an option that is the same as before does not undo "
        "`zkv admin set`; use that command to change the replicas or --min-in-sync"
    )
    return Repeated(options, keeps_replicas, note if ignored else None)
