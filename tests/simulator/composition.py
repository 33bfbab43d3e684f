"""Choose the parts of a seed from the options of the command line."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Final

from tests.simulator.gateway.part import GatewayPart
from tests.simulator.recipes.part import RecipePart
from tests.simulator.run import Part, SimRun, mixes_freely
from tests.simulator.variants.bulk_run import BulkRun
from tests.simulator.variants.cached_run import CachedPart
from tests.simulator.variants.disk_run import DiskPart
from tests.simulator.variants.dump_run import DumpPart
from tests.simulator.variants.group_run import GroupPart
from tests.simulator.variants.joint_run import JointPart
from tests.simulator.variants.limiter_run import LimiterPart
from tests.simulator.variants.load_run import LoadPart
from tests.simulator.variants.quota_run import QuotaPart
from tests.simulator.variants.standby_run import StandbyPart
from tests.simulator.variants.transaction_run import TransactionPart, WatchedPart
from tests.simulator.variants.user_run import UserPart

PARTS: Final[dict[str, type[Part]]] = {
    "standbys": StandbyPart,
    "disks": DiskPart,
    "dumps": DumpPart,
    "limiters": LimiterPart,
    "groups": GroupPart,
    "transactions": TransactionPart,
    "watched": WatchedPart,
    "loads": LoadPart,
    "users": UserPart,
    "quotas": QuotaPart,
    "gateway": GatewayPart,
    "recipes": RecipePart,
    "cached": CachedPart,
    "joint": JointPart,
}
"""The parts in the order that they have in a run. Each may rely on what the earlier ones have prepared."""
BULK: Final = "bulk"
"""Selects a `BulkRun`, which has no parts, because their checks read all data after each step."""


def selected_parts(seed: int, mix: Mapping[str, int]) -> list[str]:
    """Return the parts that the options select. `mix` maps a part to N if one seed in N has it, or to 0.

    Each part is drawn independently of the others, and of the seed's remainders, which select its schedule.
    """
    return [name for name, n in mix.items() if n and random.Random(f"{seed} {name} selected").randrange(n) == 0]


def with_added_parts(seed: int, selected: Sequence[str]) -> list[str]:
    """Return the selected parts, together with those that the seed adds to them."""
    if BULK in selected:
        return [BULK]
    added = [PARTS[name].companion(seed) for name in selected]
    if selected and mixes_freely(seed):
        added.append(random.Random(f"{seed} guest").choice(list(PARTS)))
    return _completed([*selected, *filter(None, added)])


def _completed(names: Sequence[str]) -> list[str]:
    wanted = set(names).union(*(PARTS[name].needs for name in names))
    return [name for name in PARTS if name in wanted]


def compose(seed: int, names: Sequence[str]) -> SimRun | BulkRun:
    """Return the run that has only these parts, and those that they need."""
    return BulkRun(seed) if BULK in names else SimRun(seed, {name: PARTS[name] for name in _completed(names)})
