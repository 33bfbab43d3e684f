"""Keep an attempt from committing if only some of the writes that its function asked for are buffered.

Invariant: a call counts as torn from its first write until it has ended as intended. An exception at any point in
between therefore fails the attempt, even if the function catches it. So does a call from another thread or a write that
comes too late, since the function may never see that error.
"""

from __future__ import annotations

from typing import Any

from zkv.client.plans import Procedure
from zkv.errors import UsageError, ZkvError


class Completeness:
    """The calls of one attempt that have written only in part, or could not write."""

    def __init__(self) -> None:
        self._current: object = None
        """The call whose code is running. Calls of several tasks alternate only where they wait."""
        self._torn: dict[object, BaseException | None] = {}
        """Call -> the exception that has ended it, if that is known."""
        self._refusal: UsageError | None = None

    def tracked(self, call: Procedure[Any]) -> Procedure[Any]:
        """Run the procedure of a call, and attribute to it the writes that are buffered meanwhile."""
        resume: Any = call.send
        outcome: Any = None
        try:
            while True:
                enclosing = self._current
                self._current = call
                try:
                    step = resume(outcome)
                finally:
                    self._current = enclosing  # a call may consume an argument that makes calls of its own
                try:
                    outcome = yield step
                    resume = call.send
                except Exception as error:  # noqa: BLE001 - the call may handle it
                    outcome = error
                    resume = call.throw
        except StopIteration as end:
            self._torn.pop(call, None)
            return end.value
        except BaseException as error:
            if type(error) in (IndexError, KeyError, ValueError):  # the regular result of a call that finds no item
                self._torn.pop(call, None)
            elif call in self._torn:
                self._torn[call] = error
            raise
        finally:
            call.close()

    def on_write(self) -> bool:
        """Record that a write is about to be buffered, and return whether it is the first of the current call."""
        is_first = self._current is not None and self._current not in self._torn
        if is_first:
            self._torn[self._current] = None
        return is_first

    def on_first_write_rejected(self) -> None:
        """Record that the current call has buffered nothing after all."""
        del self._torn[self._current]

    def refuse(self, text: str) -> UsageError:
        """Return the error for a call that costs the function a write, and let it fail the attempt."""
        self._refusal = self._refusal or UsageError(text)
        return UsageError(text)

    def check(self) -> None:
        """Raise an error unless every write of the function is buffered."""
        if self._refusal is not None:
            raise self._refusal
        for error in self._torn.values():
            text = "nothing was committed, because the function continued after a call on `tx` had failed halfway"
            if not isinstance(error, ZkvError):
                raise UsageError(f"{text}: let the exception leave the function") from error
            error.add_note(f"{text.capitalize()}.")
            raise error
