"""Give the production code that waits what it needs of a client, on a simulated process."""

from __future__ import annotations

from typing import Any

from tests.simulator.processes import MANAGER_PID, ClientProcess
from tests.simulator.transactions.interpreter import DEFAULT_TIMEOUT_S
from zkv.client.collections.calls import CollectionCalls
from zkv.client.transactions.contention.shared import SharedState
from zkv.client.waits.existence import WaitOperations
from zkv.values import TYPED


class WaitingOwner(WaitOperations, CollectionCalls):
    """A client whose plans the simulator runs."""

    namespace: str | None = None
    manager = MANAGER_PID
    timeout_s = DEFAULT_TIMEOUT_S
    _codec: Any = TYPED

    def __init__(self, process: ClientProcess) -> None:
        self.process = process

    def _shared_state(self) -> SharedState:
        return SharedState(self.process.core.state, self.process.now_ms)
