"""Finds the manager that leads, for a node, a client or a tool (pure).

A process talks to one manager. If it needs that one and has not heard it lately, it asks all that it knows whether they
lead, and turns to the one that does. Their answers name further managers, so one address is enough to begin with.

Nothing depends on being right: a manager that only believes to lead can change nothing (SAFETY 39).
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final

from zkv.core.protocol import wire
from zkv.core.protocol.messages import Leader, LeaderPull, encode, read

SILENT_MS: Final = 600.0
"""Longer than a cluster at rest goes without a beacon."""
ASK_MS: Final = 80.0
FIRST_MS: Final = 150.0
"""How long a process without a cluster waits for those that stand earlier in its list."""
MANAGERS_MOST: Final = 9


class Leaders:
    """The managers that one process knows, by their endpoints."""

    def __init__(self, given: Sequence[str]) -> None:
        self._given = given
        self.known = list(given)
        self.current = given[0]
        self.trouble = ""
        """Why nobody leads, if a standby has answered since a leader was heard."""
        self._sent = wire.encode_header(wire.LEADER_PULL, 0, 0, 0, 0)
        """The last header of this process, which says who it is."""
        self._heard_ms = self._asked_ms = self._answered_ms = self._began_ms = -inf
        self._named: dict[bool, Sequence[str]] = {True: (), False: ()}
        """The managers of our cluster, and of another: that may be ours, which has lost its state."""
        self._early = "", b"", -inf
        """The word of a leader that came before that of the first in the list, and when."""
        self._clusters: dict[str, tuple[int, float]] = {}
        """Of those that were given: whose they are, and when they said so."""

    def is_searching(self, now_ms: float) -> bool:
        """Whether another manager may lead."""
        return len(self.known) > 1 and now_ms - self._heard_ms >= SILENT_MS

    def questions(self, now_ms: float, sent: bytes | None = None) -> list[tuple[str, bytes]]:
        """(endpoint, frame) to send now. `sent`: what the process has just sent to its manager."""
        if sent is not None:
            self._sent = sent[: wire.HEADER.size]
        if not self.is_searching(now_ms) or now_ms - self._asked_ms < ASK_MS:
            return []
        if self._heard_ms >= self._began_ms:
            self._began_ms = now_ms
        self._asked_ms = now_ms
        own = wire.decode_header(self._sent)
        question = encode(LeaderPull(), own.cluster, own.sender, 0, 0)
        return [(endpoint, question) for endpoint in self.known]

    def receive(self, endpoint: str, frame: bytes, now_ms: float) -> bool:
        """Note a frame of a manager, which may change `current`. Returns whether it is for the process's core."""
        try:
            header = wire.decode_header(frame)
            word = read(Leader, frame) if header.kind == wire.LEADER else None
        except wire.UNPARSABLE:
            return endpoint == self.current
        # The leader of another cluster is better than none: the core has to learn that its own may be gone.
        own = wire.decode_header(self._sent).cluster
        is_ours = own in (0, header.cluster)
        if word is not None:
            if endpoint in self._given and header.cluster:
                self._clusters[endpoint] = header.cluster, now_ms
            if not own and endpoint != self.current and not self._comes_first(header.cluster, now_ms):
                self._early = (endpoint, frame, now_ms) if word.leads else self._early
                return False
            stands_in = bool(word.trouble) and now_ms - self._answered_ms >= SILENT_MS
            if self.is_searching(now_ms) and (word.leads or stands_in):
                self.current = endpoint
            self._named[is_ours] = word.managers[:MANAGERS_MOST] or self._named[is_ours]
            self.known = list(dict.fromkeys([self.current, *self._given, *self._named[True], *self._named[False]]))
            if not word.leads:
                self.trouble = word.trouble or "it stands by, and no leader answers"
        if endpoint != self.current:
            return False
        self._answered_ms = now_ms
        if word is not None and not word.leads:
            self._heard_ms = min(self._heard_ms, now_ms - 2 * SILENT_MS)
            (leader, said, said_ms), self._early = self._early, ("", b"", -inf)
            if now_ms - said_ms < FIRST_MS:
                self.receive(leader, said, now_ms)
        elif is_ours:
            self._heard_ms, self.trouble, self._early = now_ms, "", ("", b"", -inf)
        return word is None

    def _comes_first(self, cluster: int, now_ms: float) -> bool:
        """If a list names several clusters by mistake its order decides, and not who is quicker."""
        for endpoint in self._given:
            whose, said_ms = self._clusters.get(endpoint, (0, -inf))
            if now_ms - said_ms < SILENT_MS:
                return whose == cluster
            if now_ms - self._began_ms < FIRST_MS:
                return False
        return True
