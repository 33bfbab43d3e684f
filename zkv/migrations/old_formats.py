"""The old forms of the manager's pages, the table of users and the settings, which differ little from today's.

They are read as today's format, and are stored in it with their next change.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

CHOSEN_SETTINGS_VERSION: Final = 8
"""Settings that were recorded at a lower cluster version must pass through `chosen_settings`."""


def state_format(number: Any) -> Any:
    """Return the format in which to read the manager's pages. Format 7 is format 8 without features."""
    return 8 if number == 7 else number


def state_features(cluster_version: int) -> list[str]:
    """Return the field `features` of the manager's state, which keeps releases before 0.8 from opening newer data.

    They ignore the stored cluster version, but refuse a state that has a feature which they do not know.
    """
    return [f"cluster-version-{cluster_version}"] if cluster_version else []


def users_format(number: Any) -> Any:
    """Return the format in which to read a table of users. Format 1 is format 2 without one-shard namespaces."""
    return 2 if number == 1 else number


def users_digest_prefix(*, has_one_shard_grants: bool) -> int:
    """Return the number that takes the place of the format in the digest of a table of users.

    It is the lowest format that can hold the table. All members must compute the same digest, so it cannot change.
    """
    return 2 if has_one_shard_grants else 1


def chosen_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings that were recorded before zkv 0.8, without a `min_in_sync` of 1, which was the default then."""
    return {name: value for name, value in settings.items() if (name, value) != ("min_in_sync", 1)}
