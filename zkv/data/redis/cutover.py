"""The keys that record that programs were told to move from Redis to a namespace, or back.

Invariant: a move is recorded before its command reports that programs may follow. From then on the side that they have
left is stale, so a later run must not make the other side equal to it again. Only a user removes a record, because a
later move in the other direction may cover other keys.

They are tuple keys, which neither a gateway nor an export to Redis shows.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from zkv.client import Client

MARK: Final = "zkv:cutover"
WAY_BACK_MARK: Final = "zkv:way-back"
"""Each is the only element of its key."""


class Cutover(NamedTuple):
    """What was moved."""

    source: str
    """The URL without credentials."""
    pattern: str | None
    """The value of --match, as it is shown in messages."""


def record_cutover(kv: Client, cutover: Cutover) -> None:
    """Record a cutover to the client's namespace. Raises ZkvError."""
    kv.put((MARK,), cutover._asdict())


def last_cutover(kv: Client) -> Cutover | None:
    """Return the last cutover to the client's namespace, if there was any. Raises ZkvError."""
    (fields,) = kv.mget([(MARK,)])
    return None if fields is None else Cutover(fields["source"], fields["pattern"])


def record_way_back(kv: Client, prefix: str, target: str) -> None:
    """Record that the keys with a prefix were exported, if the namespace has come from Redis. Raises ZkvError."""
    if last_cutover(kv):
        kv.update((WAY_BACK_MARK,), lambda targets: targets | {prefix: target}, default={})


def last_way_back(kv: Client, prefix: str) -> str | None:
    """Return the URL of the Redis to which some keys with a prefix have returned, if any have. Raises ZkvError."""
    (targets,) = kv.mget([(WAY_BACK_MARK,)])
    for returned, target in (targets or {}).items():
        if returned.startswith(prefix) or prefix.startswith(returned):
            return str(target)
    return None
