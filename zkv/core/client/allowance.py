"""Limit the size of the results that several calls fetch together. A short request can ask for any amount of data."""

from __future__ import annotations

from math import inf
from typing import Any, Final

from msgpack import ExtType

from zkv.core import operations

LIMITED_OPS: Final = frozenset(
    op for op, operation in operations.TABLE.items() if operation.kind in ("key", "collection") and not operation.writes
) | {operations.ATOMIC, operations.PREPARE}
"""The operations that an allowance may fail. Of these, only an ATOMIC on a single shard can commit a write."""


class Allowance:
    """The bytes that some calls may still fetch.

    Once it is exceeded, no further call with `LIMITED_OPS` begins, and a running one with several operations fails. A
    call with one operation keeps its result, which may be that of a commit.
    """

    __slots__ = ("_left_bytes", "refusal")

    def __init__(self, limit_bytes: int, refusal: str) -> None:
        self._left_bytes: float = limit_bytes
        self.refusal = refusal
        """The text of the error of a call that it fails."""

    @property
    def is_exceeded(self) -> bool:
        """Whether the calls have fetched more than the limit."""
        return self._left_bytes < 0

    def charge(self, result: Any) -> None:
        """Count the result of one operation, which is a value or is packed."""
        if type(result) is ExtType:
            result = result.data
        if isinstance(result, str | bytes):
            self._left_bytes -= len(result)

    def lift(self) -> None:
        """Stop limiting. A background task that has inherited the allowance may outlive its purpose."""
        self._left_bytes = inf
