"""Match the glob patterns of Redis, in a time that is at most proportional to the name's length times the pattern's."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable
from typing import Final

from zkv.gateway import limits
from zkv.gateway.resp.replies import CommandError

_TOKEN: Final = re.compile(rb"\[(?P<negated>\^?)(?P<items>(?:\\.|[^\]]-.|[^\]])*+)\]?|\\.|.", re.DOTALL)
"""A class, which need not be closed, an escaped byte, or any other byte."""
_ITEM: Final = re.compile(rb"\\(.)|(.)(?:-(.))?", re.DOTALL)
_LITERAL: Final = re.compile(rb"[^*?\[\\]*")
_STEPS_AT_ONCE: Final = 1_000_000
"""Comparisons of bytes, in the worst case, after which other connections get their turn."""


def _expression(token: re.Match[bytes]) -> bytes:
    """Return the regular expression for a token that stands for one byte."""
    if token["items"] is None:
        return b"." if token[0] == b"?" else re.escape(token[0][-1:])
    spans = [
        sorted((escaped or first) + (escaped or last or first))
        for escaped, first, last in _ITEM.findall(token["items"])
    ]
    if not spans:
        return b"." if token["negated"] else b"(?!)"
    return b"[%b%b]" % (token["negated"], b"".join(rb"\x%02x-\x%02x" % (low, high) for low, high in spans))


class Pattern:
    """A pattern with `*`, `?`, `[…]` and backslashes. It matches bytes, not characters."""

    def __init__(self, text: bytes) -> None:
        """Raises CommandError if the pattern is too long."""
        if len(text) > limits.PATTERN_BYTES:
            raise CommandError(f"ERR a pattern may have at most {limits.PATTERN_BYTES:,} bytes")
        self.text = text
        parts = [b""]
        for token in _TOKEN.finditer(text):
            if token[0] == b"*":
                parts.append(b"")
            else:
                parts[-1] += _expression(token)
        # The first place at which a part between two stars fits is as good as any later one, so nothing is tried again.
        inner = b"".join(b"(?>.*?%b)" % part for part in parts[1:-1] if part)
        ending = b".*" + parts[-1] if len(parts) > 1 else b""
        self._expression = re.compile(parts[0] + inner + ending, re.DOTALL)

    @property
    def prefix(self) -> bytes:
        """Bytes with which every matching name begins."""
        return _LITERAL.findall(self.text)[0]  # type: ignore[no-any-return]

    def matches(self, name: bytes) -> bool:
        """Return whether a name matches. As in Redis, several stars do not match the empty name."""
        if not name:
            return self.text in (b"", b"*")
        return self._expression.fullmatch(name) is not None

    async def select(self, names: Iterable[bytes]) -> list[bytes]:
        """Return the names that match, without holding up other connections."""
        found = []
        steps = 0
        for name in names:
            if self.matches(name):
                found.append(name)
            steps += (len(name) + 100) * len(self.text)
            if steps > _STEPS_AT_ONCE:
                steps = 0
                await asyncio.sleep(0)
        return found
