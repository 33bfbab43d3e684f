"""What the blocking and the asyncio client share in running plans: waits, `with` blocks, counters and reports."""

from __future__ import annotations

import re
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, Self

from zkv.client.namespaces import in_namespace
from zkv.client.options import ClientBase
from zkv.client.plans import Begin, Cancel, Many, One
from zkv.client.results import CallReport
from zkv.client.transactions.contention.shared import SharedState, shared_state_of
from zkv.client.translate import call_of
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.client.results import OpResult
from zkv.core.operations import label_of
from zkv.errors import ZkvError
from zkv.runtime.client.shared_connections import BaseConnection, ClientHandle
from zkv.runtime.clock import now_ms

STAT_NAMES: Final = ("requests", "operations", "retries", "hedges", "hedged operations", "cache hits")
"""The keys of the dict that `stats` returns."""


class BaseRunner(ClientBase):
    """The part of running plans that neither blocks nor awaits."""

    _get_connection: Callable[[], BaseConnection]
    _get_wait_connection: Callable[[], Any]

    def _min_in_sync(self) -> int:
        """Return the number of in-sync replicas that a write needs, or 0 if it is unknown. This sends nothing."""
        return max((host.core.state.min_in_sync for host in self._handle.connections[-1:]), default=0)

    def _lacks_manager(self) -> bool:
        """Return whether the client has started from a node, and no manager has answered since. This sends nothing."""
        return any(host.core.liveness.lacks_welcome for host in self._handle.connections[-1:])

    def _shared_state(self) -> SharedState:
        return shared_state_of(self._get_connection())

    def _begin_wait(self, step: Begin) -> Any:
        connection = self._get_wait_connection()
        _, call = self._waiting_call(step.plan)
        return connection.begin(call, self._handle)

    def _cancel(self, step: Cancel) -> None:
        for pending in step.pending:
            pending.connection.give_up((pending,))

    def _waiting_call(self, plan: Many[Any]) -> tuple[Many[Any], Call]:
        """Return a plan for the connection for waits as it is sent, and its call. A shared wait may last for long."""
        sent: Any = plan if self.namespace is None else in_namespace(self.namespace, plan)
        timeout_ms = 1000 * sent.timeout_s if plan.is_shared_wait else self._timeout_ms(sent.timeout_s)
        call = call_of(sent, now_ms(), timeout_ms)
        connections = self._waiting
        if connections is not None and plan.is_shared_wait:
            main, _ = connections
            call.known_map = main.map
        return sent, call

    def _seed_for_waits(self, main: BaseConnection) -> ClientCore | None:
        """Return the core from which a new connection for waits takes its map, unless the cluster was gone."""
        if self._waiting is None:
            return main.core
        _, earlier = self._waiting
        return None if earlier.core.gone else main.core

    def _stand_in(self) -> Self:
        """Return a client on the same connection that neither keeps it open nor is closed with this one."""
        other = object.__new__(type(self))
        vars(other).update(vars(self), _handle=ClientHandle())
        return other

    def _disconnect(self) -> None:
        self._handle.leave()
        self._local_cluster = None

    def _enter_block(self) -> None:
        """Count a `with` block, and open the client again if it is closed. Its next call then connects."""
        if self._handle.closed:
            self._connection = None
            self._waiting = None
            self._stats_baselines = {}
            self._handle = ClientHandle()  # a new one, so that the calls that `close` has interrupted still fail
        self._blocks += 1

    def _leave_block(self) -> bool:
        """Count the end of a `with` block, and return whether it was the last one."""
        self._blocks = max(self._blocks - 1, 0)
        return not self._blocks

    def _start_stats(self, core: ClientCore) -> None:
        """Count from now on, unless another thread has already begun to use this connection."""
        self._stats_baselines.setdefault(core.client, core.counts)

    def _collect_stats(self, core: ClientCore) -> dict[str, int]:
        """Return the result of `stats`."""
        total: Counter[str] = Counter()
        cores = (core,) if self._waiting is None else (core, self._waiting[1].core)
        for used in cores:
            counts = used.counts
            total += counts - self._stats_baselines.get(used.client, counts)
        return {name: total[name] for name in STAT_NAMES}

    @contextmanager
    def _reporting(self, call: Call, label: str = "") -> Iterator[None]:
        """Report a finished call to `on_call`, including any error that the block raises while it builds the result."""
        retries = max([1, *(batch.attempts for batch in call.batches)]) - 1
        error = next((failure.kind.replace(" ", "_") for failure in call.failures.values()), "")
        try:
            yield
        except ZkvError as rejection:
            error = error or re.sub(r"\B(?=[A-Z])", "_", type(rejection).__name__).lower()
            raise
        finally:
            self._report(call, label, retries, error)

    def _report(self, call: Call, label: str, retries: int, error: str) -> None:
        if self._on_call is None or not call.count:
            return
        if isinstance(call.op, int):
            op = call.op
        elif len(set(call.op)) == 1:
            op = call.op[0]
        else:
            op = 0  # no operation has this code, so its label is "mixed"
        report = CallReport(label or label_of(op), call.count, (now_ms() - call.started_ms) / 1000, retries, error)
        try:
            self._on_call(report)
        except Exception as callback_error:  # noqa: BLE001  # a successful write must not appear to fail
            warnings.warn(f"on_call raised {callback_error!r}", RuntimeWarning, stacklevel=6)


def finished_call(done: Call | OpResult, sent: One[Any], start_ms: float, timeout_ms: float) -> Call:
    """Return the call of an operation for which a fast path has returned `done`, which may be a bare reply."""
    if isinstance(done, Call):
        return done
    call = call_of(sent, start_ms, timeout_ms)
    call.results[0] = done
    call.pending = 0
    return call
