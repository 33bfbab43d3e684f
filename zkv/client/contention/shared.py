"""Keep what the callers of one connection must know of each other."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from weakref import WeakKeyDictionary

from zkv.client.contention.hot_keys import HotKeys
from zkv.client.contention.key_queues import KeyQueues
from zkv.client.transactions.decided import DecidedTransactions
from zkv.core import features
from zkv.runtime.client.shared_connections import BaseConnection
from zkv.runtime.clock import now_ms


class SharedState:
    """The state that the transactions, updates and locks of one connection share."""

    def __init__(self, has_feature: Callable[[str], bool], clock: Callable[[], float]) -> None:
        self.has_feature = has_feature
        """Returns whether the cluster is known to have enabled a feature."""
        self.clock = clock
        """Returns the time in milliseconds."""
        self.queues = KeyQueues(clock)
        self.hot_keys = HotKeys(clock)
        self.updating_functions: set[Hashable] = set()
        """The functions of transactions that have met others, and whose last run wrote the keys that it read first."""
        self.decided = DecidedTransactions(lambda: has_feature(features.HOME_FINISHES))


_STATES: WeakKeyDictionary[BaseConnection, SharedState] = WeakKeyDictionary()


def shared_state_of(connection: BaseConnection) -> SharedState:
    """Return the state of a connection, which all its clients use."""
    if (found := _STATES.get(connection)) is not None:
        return found
    state = connection.core.state  # not the connection itself, which could then never be freed
    return _STATES.setdefault(connection, SharedState(lambda name: state.gate.has(name), now_ms))
