"""Bound the replies that are built at once. A short EXEC or pipeline can ask for one large value many times."""

from __future__ import annotations

from zkv.gateway import limits
from zkv.gateway.resp.replies import ByProtocol, Reply


class RepliesTooLarge(Exception):
    """The replies would exceed what a connection may leave unread, so it must be closed."""


class ReplyBudget:
    """Counts the memory of the replies to one EXEC, or to one run of a pipeline."""

    def __init__(self) -> None:
        self._left = limits.UNREAD_BYTES

    @property
    def spent(self) -> int:
        """The size of the replies so far."""
        return limits.UNREAD_BYTES - self._left

    def charge(self, reply: Reply) -> Reply:
        """Count a reply and return it. Raises RepliesTooLarge."""
        self._left -= len(reply) if type(reply) is bytes else _size_of(reply)
        if self._left < 0:
            raise RepliesTooLarge
        return reply


def _size_of(reply: Reply) -> int:
    if isinstance(reply, (bytes, str)):
        return len(reply)
    if isinstance(reply, ByProtocol):  # both forms hold the same items, and only one is sent
        return _size_of(reply.resp2)
    if isinstance(reply, dict):
        reply = [*reply, *reply.values()]
    if isinstance(reply, (list, tuple)):
        return sum(map(_size_of, reply)) + limits.ELEMENT_OVERHEAD_BYTES * len(reply)
    return 0
