"""Run the callbacks of `AsyncResult.then` when results arrive. Celery offers this only under gevent and eventlet.

Celery creates a backend for each greenlet, and adds the members of every group here. One greenlet therefore waits for
all results of an application, and ends when there are none.
"""

from __future__ import annotations

import logging
import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from zkv.errors import ClosedError
from zkv.integrations.celery.result_waits import Meta, ResultWait
from zkv.runtime.clock import now_s

REFRESH_S: Final = 0.1
REFRESH_PER_RESULT_S: Final = 0.0005
"""A new result is waited for after `REFRESH_S`, and later with many results, because all are then read again."""
MAX_RESULTS: Final = 20_000
"""Beyond this, the oldest result is given up. The results of tasks with `ignore_result` never arrive."""

logger = logging.getLogger("celery.backends.zkv")


@dataclass
class _Pending:
    get_result: Callable[[], Any]
    """Returns the result, or None if it has been garbage-collected."""
    additions: int = 0


_PENDING: Final[dict[tuple[int, str | None], dict[int, _Pending]]] = {}
"""(id of the application, URL) -> id of a result -> its record, for each greenlet that is running."""


class Callbacks:
    """A backend's view of the results that have callbacks."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        self._name = id(backend.app), backend.url

    @property
    def _pending(self) -> dict[int, _Pending]:
        return _PENDING.get(self._name, {})

    def add(self, result: Any, *, weak: bool) -> None:
        """Give `result` its final state when that arrives."""
        is_running = self._name in _PENDING
        pending = _PENDING.setdefault(self._name, {})
        record = pending.setdefault(id(result), _Pending(weakref.ref(result)))
        record.additions += 1
        if not weak:
            record.get_result = lambda: result
        if len(pending) > MAX_RESULTS:
            del pending[next(iter(pending))]
        if not is_running:
            threading.Thread(target=self._run, name="zkv-celery", daemon=True).start()

    def take_back(self, result: Any) -> None:
        """Undo one `add`."""
        record = self._pending.get(id(result))
        if record:
            record.additions -= 1
            if not record.additions:
                self.discard(result)

    def discard(self, result: Any) -> None:
        """Stop waiting for a result. Celery also calls this when the result is garbage-collected."""
        self._pending.pop(id(result), None)

    def _run(self) -> None:
        try:
            time.sleep(0.001)  # `get` adds its result too, and takes it back before it first waits
            while self._pending:
                try:
                    self._wait_until_changed()
                except ClosedError:
                    return
                except Exception:
                    logger.exception("a wait for results, or a callback, failed")
                    time.sleep(REFRESH_S)
        finally:
            del _PENDING[self._name]

    def _wait_until_changed(self) -> None:
        """Resolve the current results as they arrive. Return when there are none left, or new ones."""
        known = self._pending.copy()
        by_key: dict[str, list[int]] = {}
        for identity, record in known.items():
            key = self._key_of(record)
            if key is None:
                self._pending.pop(identity, None)
            else:
                by_key.setdefault(key, []).append(identity)
        refresh_s = now_s() + REFRESH_S + REFRESH_PER_RESULT_S * len(known)
        with ResultWait(self._backend, dict.fromkeys(by_key)) as wait:
            while wait.pending and self._pending:
                for key, meta in wait.next_states(REFRESH_S):
                    for identity in () if key in wait.pending else by_key[key]:
                        self._resolve(known[identity], meta)
                newest = next(reversed(self._pending), 0)
                if now_s() > refresh_s and self._pending.get(newest) is not known.get(newest):
                    return

    def _key_of(self, record: _Pending) -> str | None:
        result = record.get_result()
        return None if result is None else self._backend.get_key_for_task(result.id)

    def _resolve(self, record: _Pending, meta: Meta) -> None:
        result = record.get_result()
        if result is not None and self._pending.get(id(result)) is record:
            self.discard(result)
            result._maybe_set_cache(meta)
