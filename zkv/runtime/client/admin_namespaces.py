"""Read the sizes of a cluster's namespaces and change their policies, for commands and launchers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final

from zkv.core.locations import checked_namespace
from zkv.core.quotas import NO_POLICY, Policy, check_policy
from zkv.core.settings import MIN_MEMORY_BYTES
from zkv.core.units import as_bytes
from zkv.errors import SettingError
from zkv.runtime.client.admin_link import AdminRefused
from zkv.runtime.client.admin_tables import UNDECIDED, TableAdmin
from zkv.runtime.client.admin_waits import wait_for_census

NO_QUOTA: Final = "none"
CLUSTERS_EVICTION: Final = "cluster"
"""The values that remove a quota, and a namespace's own eviction policy."""


def policy_changes(quota: int | str | None, eviction: str | None) -> dict[str, Any]:
    """Return the fields of a `Policy` that these arguments change. None changes nothing. Raises SettingError."""
    changes: dict[str, Any] = {}
    if quota is not None:
        size = None if quota == NO_QUOTA else as_bytes(quota)
        changes["quota_bytes"] = size
        if size is not None and size < MIN_MEMORY_BYTES:
            advice = f"did you mean {size}MiB?" if size else f"the value {NO_QUOTA} removes a quota"
            raise SettingError(f"a quota of {size} bytes is too small: {advice}")
    if eviction is not None:
        changes["eviction"] = None if eviction == CLUSTERS_EVICTION else eviction
    check_policy(Policy(**changes))
    return changes


def policies_in(status: Mapping[str, Any]) -> dict[str, Policy]:
    """Return the policies in the manager's STATUS, by namespace."""
    return {row["name"]: Policy(row["quota_bytes"], row["eviction"]) for row in status["namespaces"]}


class NamespaceAdmin(TableAdmin):
    """The namespaces of the cluster that `link` leads to. All methods raise the errors of `AdminLink.ask`."""

    progress_verb = "namespaces-progress"

    def policy_of(self, name: str) -> Policy:
        """Return the policy of a namespace, once the manager knows it. Raises SettingError for an invalid name."""
        checked_namespace(name)
        if not self._wait_until(lambda progress: progress["is_decided"])["is_decided"]:
            raise AdminRefused(UNDECIDED)
        return policies_in(self._link.status()).get(name, NO_POLICY)

    def change(self, name: str, changes: Mapping[str, Any]) -> list[str]:
        """Apply a result of `policy_changes`. Return the nodes that have not confirmed it."""
        self.policy_of(name)
        return self._change("namespace-set", name=name, **changes)

    def listing(self) -> dict[str, Any]:
        """Return the object that `zkv admin namespace list --json` prints. The nodes count their keys for it."""
        status = self._link.status()
        up = {node["boot"] for node in status["nodes"] if node["state"] == "up"}
        replies = wait_for_census(self._link, status, self._timeout_s)
        reports = (reply.get("top") for boot, reply in replies.items() if boot in up)
        censuses = [report["census"] for report in reports if report and report["census"]]
        policies = policies_in(status)
        sizes: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0], {name: [0, 0] for name in policies})
        for name, keys, size, *_ in (row for census in censuses for row in census["namespaces"]):
            sizes[name][0] += keys
            sizes[name][1] += size
        refusing = {row["name"] for row in status["namespaces"] if row["refusing"]}
        rows = [
            {"name": name or None, "keys": keys, "bytes": size}
            | policies.get(name, NO_POLICY)._asdict()
            | {"refusing": name in refusing}
            for name, (keys, size) in sorted(sizes.items())
        ]
        return {
            "namespaces": rows,
            "eviction": status["eviction"],
            "is_exact": all(census["is_exact"] for census in censuses),
            "shards": status["shards"],
            "counted_shards": sum(census["shards"] for census in censuses),
        }
