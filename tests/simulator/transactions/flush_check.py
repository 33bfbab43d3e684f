"""Check that a flush has deleted what was stored before it began, and nothing that was put after that.

The check judges each write by what its client did, and not by what the primary recorded of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from tests.checkers.violations import Violation
from tests.simulator.transactions.history import Observation, SeenFlush, token_of


class Written(Protocol):
    """A committed write of one key."""

    @property
    def moment(self) -> int:
        """The moment at which it took effect."""

    @property
    def version(self) -> int:
        """Its version."""

    @property
    def value(self) -> Any:
        """Its value, or None for a delete."""


class FlushCheck(NamedTuple):
    """What the check needs to know of a run."""

    authors: dict[str, Observation]
    """Token -> the attempt that wrote it."""

    @classmethod
    def of(cls, observations: Iterable[Observation]) -> FlushCheck:
        """Return the check of a run with these attempts."""
        return cls({token: seen for seen in observations for token in seen.tokens})

    def check_deleted(self, flush: SeenFlush, key: bytes, writes: Sequence[Written]) -> None:
        """Raise `Violation` if the flush has deleted contents of a key that began after it. `writes` are in order."""
        later_put = None
        value_before = None
        for at, write in enumerate(writes):
            if at and writes[at - 1].moment < write.moment:
                value_before = writes[at - 1].value
            if write.value is None:
                if later_put is not None and (key, write.version) in flush.deletes:
                    raise Violation("wrong-scan", f"{flush} has deleted the later put {later_put}")
                later_put = None
            elif write.moment > flush.begun_moment and (value_before is None or self._is_blind(key, write)):
                later_put = write

    def check_kept(self, flush: SeenFlush, key: bytes, writes_meanwhile: Sequence[Written]) -> None:
        """Raise `Violation` unless the writes during a flush justify that a key has existed throughout it."""
        if flush.is_complete:
            is_justified = not all(self._is_update(key, write) for write in writes_meanwhile)
        else:
            is_justified = bool(writes_meanwhile)
        if not is_justified:
            raise Violation("wrong-scan", f"{flush} has kept {key!r}, which had only the writes {writes_meanwhile}")

    def _author_of(self, write: Written) -> Observation | None:
        return self.authors.get(token_of(write.value) or "")

    def _is_update(self, key: bytes, write: Written) -> bool:
        author = self._author_of(write)
        return author is not None and key in author.reads and key not in author.deleted

    def _is_blind(self, key: bytes, write: Written) -> bool:
        author = self._author_of(write)
        if author is None or key in author.reads or key in author.watched:
            return False
        return not any(seen.low <= key < seen.high for seen in author.ranges)
