"""A chaos test worker that writes thousands of keys in one call and reads them back.

No other client writes its keys, so it can check its reads without a history. A key must have the value that was last
acknowledged or read, or a later one whose outcome is unknown. It must never have a value that was refused. Each *round*
writes its own number as the value of all keys.
"""

from __future__ import annotations

from typing import Any, Final

from tests.chaos.processes import TIMEOUT_S, Worker
from zkv.client import Client
from zkv.errors import ZkvError

KEYS: Final = 8000
INTERVAL_S: Final = 10.0


class BulkLoader(Worker):
    """A client that alternately writes and reads all its keys, each in one call."""

    def run(self) -> None:
        """Work until `stopped` is set."""
        names = [f"bulk-{self.job.name}-{number}" for number in range(KEYS)]
        self.newest: dict[str, int] = dict.fromkeys(names, 0)
        """Key -> the newest round whose value it is known to have had."""
        self.refused: dict[str, set[int]] = {name: set() for name in names}
        """Key -> the rounds in which its write was definitely refused."""
        written = 0
        with Client(self.job.manager, timeout_s=TIMEOUT_S) as kv:
            while not self.stopped.wait(INTERVAL_S):
                written += 1
                self._call("mput", kv.mput, dict.fromkeys(names, written), self._record_put, written)
                self._call("mget", kv.mget, names, self._check_read, written)

    def _call(self, what: str, method: Any, argument: Any, on_result: Any, written: int) -> None:
        began_ms = self.recorder.now_ms()
        try:
            results = method(argument, return_exceptions=True)
        except ZkvError as error:
            self.record_error(what, error)
            return
        for name, result in zip(self.newest, results, strict=True):
            on_result(name, result, written)
        errors = [result for result in results if isinstance(result, ZkvError)]
        if errors:
            self.record_error(what, errors[0])
        else:
            self.record_success(f"call: {what} of {KEYS}", began_ms)

    def _record_put(self, name: str, result: Any, written: int) -> None:
        if not isinstance(result, ZkvError):
            self.newest[name] = written
        elif not result.outcome_unknown:
            self.refused[name].add(written)

    def _check_read(self, name: str, result: Any, written: int) -> None:
        if isinstance(result, ZkvError):
            return
        found = result or 0
        if not self.newest[name] <= found <= written or found in self.refused[name]:
            self.recorder.violation(
                "lost-write",
                f"{name} has the value of round {found}; expected a round from {self.newest[name]} to {written} "
                "that was not refused",
            )
        self.newest[name] = found
