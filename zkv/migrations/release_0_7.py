"""Talk to the processes of zkv 0.7, and write what they can read. The next release deletes this module.

Release 0.7 has no cluster version. It negotiates named features instead, and uses nothing that is not listed as
enabled. A cluster that has all of `FEATURES` has cluster version 7.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping
from typing import Any, Final

VERSION: Final = 7
RELEASE: Final = "0.7"
"""The release of a client that states none. Earlier clients send the same handshake, and cannot be told apart."""
FEATURES: Final = (
    "append-suffix",
    "cached-reads",
    "catch-up",
    "collections",
    "consumer-groups",
    "copied-claims",
    "direct-outcomes",
    "disk-room",
    "drafts",
    "fixed-expiries",
    "flush-positions",
    "followed-streams",
    "full-collections",
    "gateway-calls",
    "gateway-calls-2",
    "home-finishes",
    "incr-options",
    "inline-collections",
    "integer-incr",
    "job-causes",
    "job-lanes",
    "keep-ttl",
    "kind-and-value",
    "map-timers",
    "member-ranges",
    "named-jobs",
    "namespace-dumps",
    "one-shard-namespaces",
    "open-flushes",
    "planned-stops",
    "queue-views",
    "quota-bids",
    "quota-tallies",
    "quotas",
    "replacements",
    "resolve-relays",
    "shared-time",
    "shared-waits",
    "stream-floors",
    "streams",
    "table-order",
    "transactions",
    "users",
    "wal-3",
    "watch-pins",
)
SETTINGS: Final[Mapping[str, str]] = {"features": ",".join(FEATURES)}
"""The entry that lists the enabled features in the settings of a WELCOME, a JOIN and a WAL header."""
STATUS: Final[Mapping[str, Any]] = {"features": {"enabled": FEATURES, "pending": (), "blocked_by": ()}}
"""The field of STATUS that `zkv status` and `zkv launch upgrade` of 0.7 read."""


def version_with(enabled: Iterable[str]) -> int:
    """Return the version of a cluster with these features, or 0 if it lacks some."""
    return VERSION if set(enabled).issuperset(FEATURES) else 0


def version_in(settings: Mapping[str, Any]) -> int:
    """Return the cluster version for the settings in a WELCOME, a JOIN or a WAL header that state none."""
    names = settings.get("features")
    return version_with(names.split(",")) if type(names) is str else 0


def manager_version(settings: Mapping[str, Any], *, has_formed: bool) -> int:
    """Return 7 if a WELCOME that states no release may come from a cluster of 0.7, and 0 if it is older.

    A manager lists no features before its cluster has formed, and says so while it relearns them from the nodes.
    """
    if not has_formed or "features_undecided" in settings:
        return VERSION
    return version_in(settings)


def fingerprint(memory_limit_bytes: int, eviction: str) -> int:
    """Return the checksum by which a node confirms its settings at version 7, where `min_in_sync` is not live."""
    return zlib.crc32(f"{memory_limit_bytes} {eviction} 0.2".encode())


def stored_fields(version: int) -> dict[str, Any]:
    """Return the fields of the manager's page `cluster` from which a manager of 0.7 learns whether it may run.

    It refuses a state with a feature that it does not know, and shows the name.
    """
    if version > VERSION:
        return {"features": [f"cluster-version-{version}"]}
    return {"features": list(FEATURES) if version == VERSION else []}


def stored_version(page: Mapping[str, Any]) -> int:
    """Return the cluster version of a page `cluster` that states none."""
    return version_with(page.get("features", ()))


def completed_status(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return the STATUS of a manager of 0.7 with the fields that it lacks."""
    living = [node for node in status["nodes"] if node["state"] != "dead"]
    behind = {node["name"] for node in living if (node["version"] or RELEASE).startswith(RELEASE)}
    return {
        **status,
        "cluster_version": version_with(status["features"]["enabled"]),
        "held_back_by": sorted(behind.union(status["features"]["blocked_by"])),
    }
