"""Run the application's function for each attempt, and refuse to commit a run whose writes are incomplete."""

from __future__ import annotations

import inspect
from collections.abc import Generator
from contextvars import ContextVar
from types import FunctionType
from typing import Any, Final

from zkv._signals import is_in_handler
from zkv.client.plans import Invoke, PlanRunner, Step
from zkv.client.transactions.arguments import BoundFunction
from zkv.client.transactions.commit import TransactionAttempt
from zkv.client.transactions.coordinator import Committed, Coordinator
from zkv.client.transactions.deferred_results import find_deferred
from zkv.client.transactions.footprint import Footprint
from zkv.client.transactions.interface import Transaction, TransactionOperations
from zkv.errors import UsageError
from zkv.values.codes import short

_ENCLOSING: Final[ContextVar[tuple[TransactionOperations, ...]]] = ContextVar("zkv transactions", default=())
"""The transactions whose functions have called the current code, or started its task."""


def check_call(function: Any) -> None:
    """Raise UsageError unless `function` can be the function of a transaction, and the call is not inside another."""
    if not callable(function) or _yields(function):
        raise UsageError(
            f"function must be a callable that takes the transaction and does not yield, not {short(function)}"
        )
    for tx in _ENCLOSING.get():
        # A signal handler is no part of the function that it interrupts, and does not run again with it.
        if tx._is_open and not is_in_handler(below=_call.__code__):
            raise tx._completeness.refuse(
                "transactions do not nest, because the inner one would commit again whenever the outer function runs "
                "again: call the inner function with the outer `tx`, or call transact after the outer one has returned"
            )


def _yields(function: Any) -> bool:
    if type(function) is FunctionType:  # it has nothing that `inspect` would have to unwrap
        return bool(function.__code__.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR))
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def run_function(
    client: PlanRunner, front_end: type[TransactionOperations], function: BoundFunction, coordinator: Coordinator
) -> Generator[Step, Any, Any]:
    """Call `function` with a new `front_end` for each attempt, and return the result of the attempt that commits."""

    def body(footprint: Footprint, attempt: TransactionAttempt) -> Generator[Step, Any, Any]:
        tx = front_end(client, coordinator, footprint, attempt)
        enclosing = _ENCLOSING.get()
        try:
            _ENCLOSING.set((*enclosing, tx))
            result = yield Invoke(lambda: _call(function, tx))
            if result is not None:
                _check_result(result, tx)
            yield from tx._finish()
        finally:
            tx._is_open = False
            _ENCLOSING.set(enclosing)
        return result

    coordinator.contender.function = function.code_id
    committed: Committed = yield from coordinator.run(body)
    return committed.result


def _check_result(result: Any, tx: TransactionOperations) -> None:
    """Raise UsageError if the function has returned work that it has not done."""
    if inspect.iscoroutine(result) and isinstance(tx, Transaction):
        result.close()
        raise UsageError("the function of the transaction returned a coroutine: use AsyncClient.transact instead")
    deferred = find_deferred(result, tx)
    if deferred is None:
        return
    if inspect.iscoroutine(deferred):
        deferred.close()
        raise UsageError("the function of the transaction returned a coroutine without awaiting it")
    raise UsageError(
        f"the function of the transaction returned {short(deferred)}, whose calls on `tx` would come after the commit: "
        "remove `yield`, or turn it into a list before returning"
    )


class _Stopped(Exception):
    """Carries a StopIteration of the application through the generators that run a transaction."""


def _call(function: BoundFunction, tx: TransactionOperations) -> Any:
    try:
        return function(tx)
    except StopIteration as stop:  # a generator would turn it into a RuntimeError
        if isinstance(tx, Transaction):
            raise _Stopped(stop) from None
        raise


def run_blocking(client: PlanRunner, function: BoundFunction, coordinator: Coordinator) -> Any:
    """Run a transaction of a blocking client, and return its result."""
    try:
        return client._run(run_function(client, Transaction, function, coordinator))
    except _Stopped as stopped:
        raise stopped.args[0] from None
