"""The key that records that programs were told to move from Redis to a namespace.

Invariant: it is written before `zkv import --follow` announces that it has caught up. From then on the old Redis is
stale, so a later run must not make the namespace equal to it again.

It is a tuple key, which neither a gateway nor an export to Redis shows.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from zkv.client import Client

MARK: Final = "zkv:cutover"
"""The only element of the key."""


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
