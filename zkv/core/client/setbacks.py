"""Records of the attempts that a client must repeat. The runtime logs them, and no decision depends on them."""

from __future__ import annotations

from typing import Final, NamedTuple

SETBACKS_KEPT: Final = 256
"""The number of records that wait for the runtime. Older ones are dropped."""


class Setback(NamedTuple):
    """An attempt that has left operations unfinished. It holds no keys and no values."""

    node: int
    op: int | bytes
    operations: int
    attempt: int
    cause: str | bytes
    """What the node did, as a phrase, or the statuses in its reply."""
