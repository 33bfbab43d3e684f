"""Track whether shards are placed automatically or by an operator's placement file.

The runtime passes in the text of the file whenever it changes. A text that is invalid or names unknown nodes is
rejected as a whole. The last valid text then stays in effect, even across a restart, and the rejected text is checked
again when another node joins. Before the cluster has formed, the manager waits for unknown nodes instead.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from zkv.core.manager.event_log import EventLog
from zkv.core.placement.layout import Layout, LayoutError, parse
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Member, Shard

SHOWN = 10
"""Maximum number of shard numbers in a warning."""


class PlacementSource:
    """The state of the placement file. `layout` is None while placement is automatic."""

    def __init__(self, file: str | None, stored: str, settings: ClusterSettings, log: EventLog) -> None:
        """`file` is the name of the placement file, or None if there is none. `stored` is the text that was last
        accepted.
        """
        self.layout: Layout | None = None
        self._file = file
        self._settings = settings
        self._log = log
        self._text = stored
        self._offered: str | None = None
        """A text that has not been accepted yet, or None."""
        self._refused: str | None = None
        """Why the offered text was rejected, or None."""
        self._accepted_ms = 0
        self.read_error = ""
        """Why the file currently cannot be read. The runtime sets this."""
        self._known: frozenset[str] = frozenset()
        """The names of the members when the offered text was last checked."""
        self._new = False
        """Whether the offered text has not been checked yet."""
        if file is not None and stored:
            self.layout = parse(stored)

    @property
    def text(self) -> str:
        """The text that is waiting to be accepted, or else the accepted text."""
        return self._offered or self._text

    def offer(self, text: str) -> None:
        """Record the new text of the file."""
        self._offered = text
        self._new = True

    def apply_offer(self, members: Collection[Member], formed: bool, wall_ms: int) -> str | None:
        """Accept or reject the offered text. Return the text to store, or None if the stored text stays the same."""
        if self._file is None:
            if not self._text:
                return None
            self._text = ""
            self._log.add("layout", "no placement file is configured: switching to automatic placement")
            return ""
        if self._offered is None:
            return None
        if not self._new and _names(members) == self._known:
            return None  # it would be rejected again
        self._known = _names(members)
        is_recheck = not self._new
        self._new = False
        try:
            layout = self._checked(self._offered, formed)
        except LayoutError as error:
            if not is_recheck:
                self._log.add("layout_refused", f"rejected placement file {self._file}: {error}", reason=str(error))
            self._refused = str(error)
            return None
        text = self._offered
        self._offered = None
        self._refused = None
        if layout == self.layout and text == self._text:
            return None
        self.layout = layout
        self._text = text
        self._accepted_ms = wall_ms
        warnings = self._warnings()
        self._log.add("layout", "; ".join([f"applied placement file {self._file}", *warnings]), warnings=warnings)
        return text

    def _checked(self, text: str, formed: bool) -> Layout:
        layout = parse(text)
        shards = self._settings.shards
        if len(layout.shards) != shards:
            raise LayoutError(
                f"the file lists {len(layout.shards)} shards, but the cluster has a fixed number of {shards}"
            )
        before = self.layout.nodes if self.layout else ()
        unknown = [name for name in layout.nodes if name not in self._known and name not in before]
        if formed and unknown:
            raise LayoutError(f"{unknown[0]} is not a node of this cluster: start it first, or remove it from the file")
        return layout

    def initial_entries(self, candidates: Sequence[Member], epoch: int) -> dict[int, Shard]:
        """Return the first entries of all shards, or none until every node that should hold a shard has joined."""
        assert self.layout is not None
        boots = {member.name: member.boot for member in candidates}
        needed = sorted({name for names in self.layout.shards for name in names})
        if not boots.keys() >= set(needed):
            return {}
        placeholder = (boots[needed[0]],)
        return {
            number: Shard(
                epoch, 1, tuple(boots[name] for name in names) or placeholder, created_epoch=epoch, withheld=not names
            )
            for number, names in enumerate(self.layout.shards)
        }

    def status(self) -> dict[str, Any] | None:
        """Return the "layout" field of STATUS."""
        if self._file is None:
            return None
        return {
            "file": self._file,
            "accepted_ms": self._accepted_ms,
            "refused": self._refused,
            "warnings": self._warnings(),
        }

    def _warnings(self) -> list[str]:
        empty = self.layout.empty if self.layout else []
        warnings = []
        if self.read_error:
            warnings.append(f"cannot read {self._file} ({self.read_error}): the last valid placement stays in effect")
        if empty:
            shown = ", ".join(map(str, empty[:SHOWN]))
            if len(empty) > SHOWN:
                shown += ", …"
            what = f"{len(empty)} shards are assigned to no node ({shown})"
            warnings.append(f"{what}: requests for them fail, but their data is kept")
        return warnings


def _names(members: Collection[Member]) -> frozenset[str]:
    return frozenset(member.name for member in members)
