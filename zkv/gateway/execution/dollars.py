"""Keep a blocking XREAD with the id "$" from missing an entry that Redis would deliver.

Redis replaces "$" with the stream's last id when the command arrives, and looks for an entry until it replies. The
gateway has to ask a node for both, which opens two gaps:

- An XADD that arrives after the XREAD may be executed before the node is asked for the last id. Such an XADD therefore
  tells the reader its id before it commits.
- A client that polls with "$" would miss the entries between the last look of one XREAD and the first of the next. The
  next XREAD therefore continues where the previous one has timed out. It does not if an XADD has both arrived at this
  gateway and been executed between the two, because the client may know that this entry is older than its XREAD.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final

from zkv.gateway import limits
from zkv.gateway.formats.data import Name

Place = tuple[int, Name]
"""The number of a database, and a key."""
_UNBOUNDED: Final = 2**128


@dataclass
class Dollar:
    """What is known about one "$" of a connection before a node has told the last id."""

    at_most: int = _UNBOUNDED
    """It stands for the last id or for this one, whichever is lower."""
    next_command: int | None = None
    """Between two polls, the number of the connection's command that may continue. None during an XREAD."""

    def note_entry(self, entry_id: int) -> None:
        """Take note of the entry of an XADD that has arrived after this object was registered."""
        if self.next_command is None:
            self.at_most = min(self.at_most, entry_id - 1)
        else:  # the client may know that this entry is older than its next XREAD
            self.at_most = _UNBOUNDED


class Dollars:
    """The readers of one gateway that are asking for a last id, or are between two polls."""

    def __init__(self) -> None:
        self._by_place: dict[Place, dict[int, Dollar]] = {}
        """Each is stored under the number of its connection."""

    def at(self, place: Place) -> list[Dollar]:
        """Return those that an XADD which arrives now must tell about its entry."""
        return list(self._by_place.get(place, {}).values())

    def begin(self, place: Place, connection: int, command: int) -> Dollar:
        """Return the "$" of an XREAD that arrives now. The caller must `end` it."""
        paused = self._by_place.get(place, {}).get(connection)
        if paused is not None:
            self.end(place, connection, paused)
            # Continue where the last XREAD timed out, if this is the next command and no XADD has come in between.
            if paused.next_command == command and paused.at_most != _UNBOUNDED:
                return Dollar(paused.at_most)  # every new entry is above that, so no XADD needs to report
        dollar = Dollar()
        self._by_place.setdefault(place, {})[connection] = dollar
        return dollar

    def pause(self, place: Place, connection: int, command: int, after: int) -> None:
        """Remember for a short time that an XREAD has timed out, and had found no entry after an id."""
        dollar = Dollar(after, command + 1)
        self._by_place.setdefault(place, {})[connection] = dollar
        asyncio.get_running_loop().call_later(limits.POLL_GAP_S, self.end, place, connection, dollar)

    def end(self, place: Place, connection: int, dollar: Dollar) -> None:
        """Forget a "$", unless that has been done."""
        readers = self._by_place.get(place, {})
        if readers.get(connection) is dollar:
            del readers[connection]
            if not readers:
                del self._by_place[place]
