"""The results of CACHED_GET and CACHED_EXISTS, with which a client may answer later reads itself (SAFETY 63 to 66).

A client may serve a value while it has two leases, and both run from the time at which it sent their request:

- The *key lease* is long. It says for how long the primary *holds* the key, which means that it will not write the key
  without first adding it to the *recall log* of its namespace.
- The *node lease* is short, and covers all keys of one namespace at one node. The primary writes a recalled key only
  when the node leases that it had granted before the recall have ended. Every later node lease comes with the recall.

The operand of each operation is the client's position in the recall log, or 0 if it has none. The result is that of a
GET or an EXISTS if it comes with no lease, and otherwise a `LeasedResult`, which is the only result that is an array.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.wire import Malformed, new_tuple
from zkv.core.timers import Timers

KEY_LEASE_MS: Final = 60_000
"""The longest key lease."""
NODE_LEASE_MS: Final = 20.0
"""The longest node lease, to which twice the setting `round_trip_ms` is added."""


def all_leases_ms(timers: Timers, drift_margin: float) -> float:
    """Return for how long a backup's grant can allow any process to serve, including a client that caches."""
    return (timers.lease_ms + NODE_LEASE_MS + 2 * timers.round_trip_ms) * (1 + drift_margin)


class NodeLease(NamedTuple):
    """A node lease for one namespace, with the recalls that the client must apply before it uses the lease."""

    duration_ms: float
    since: int
    """`recalled` has all keys that were recalled after this position.

    A client whose position is older starts a new node lease, and never extends that of its existing entries.
    """
    position: int
    """The end of the recall log. The positions of one boot id increase, and no two logs share one."""
    recalled: Sequence[str | bytes]


class LeasedResult(NamedTuple):
    """The result of a cached read that comes with a lease."""

    value: Any
    """The stored value if `key_lease_ms` is not 0, and otherwise the result of the GET or EXISTS."""
    key_lease_ms: int
    node_lease: NodeLease | None
    """A reply has at most one for each namespace. A key lease counts only together with it."""


def read_leased_result(items: list[Any]) -> LeasedResult:
    """Return the `LeasedResult` in an array. Raises one of `wire.UNPARSABLE`."""
    value, key_lease_ms, node_lease = items
    if type(key_lease_ms) is not int or not 0 <= key_lease_ms <= KEY_LEASE_MS or type(value) in (list, dict):
        raise Malformed("invalid result of a cached read: expected a value and a key lease")
    if node_lease is not None:
        duration_ms, since, position, recalled = node_lease
        if type(recalled) is not list or not all(type(key) in (str, bytes) for key in recalled):
            raise Malformed("invalid node lease: expected an array of recalled keys")
        node_lease = new_tuple(NodeLease, (wire.real(duration_ms), wire.number(since), wire.number(position), recalled))
    return new_tuple(LeasedResult, (value, key_lease_ms, node_lease))
