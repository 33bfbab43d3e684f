"""LCS, which finds the longest common subsequence of two strings."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from zkv.gateway import limits
from zkv.gateway.commands.string_plans import read
from zkv.gateway.execution.plans import KeyCommands, Plan
from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.data import integer, stored
from zkv.gateway.resp.replies import CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import TWO_KEYS, command


@dataclass(slots=True)
class _Match:
    """Adjacent bytes of the subsequence, with their offset in each string."""

    in_first: int
    in_second: int
    length: int

    def ranges(self) -> list[Reply]:
        return [[start, start + self.length - 1] for start in (self.in_first, self.in_second)]


def _table(first: bytes, second: bytes) -> list[bytes]:
    """Return the table of the usual dynamic program, with one bit for each cell.

    Bit j of row i is 0 if `first[: i + 1]` has a longer subsequence in common with `second[: j + 1]` than with
    `second[:j]`. One addition computes a whole row (Crochemore and others, 2001).
    """
    places = [0] * 256
    for offset, byte in enumerate(second):
        places[byte] |= 1 << offset
    mask = (1 << len(second)) - 1
    row = mask
    rows = []
    for byte in first:
        matched = row & places[byte]
        row = ((row + matched) | (row ^ matched)) & mask
        rows.append(row.to_bytes(len(second) // 8 + 1, "little"))
    return rows


def _matches(first: bytes, second: bytes) -> list[_Match]:
    """Return the parts of the subsequence, the last one first. Among equally long ones, it is the one of Redis."""
    if max(len(first), len(second)) > limits.COMPARED_BYTES:
        raise CommandError(f"ERR the zkv gateway compares only strings of at most {limits.COMPARED_BYTES:,} bytes")
    rows = _table(first, second)
    matches: list[_Match] = []
    i = len(first) - 1
    j = len(second) - 1
    while i >= 0 and j >= 0:
        if first[i] == second[j]:
            length = 0
            while min(i, j) >= 0 and first[i] == second[j]:
                length += 1
                i -= 1
                j -= 1
            matches.append(_Match(i + 1, j + 1, length))
        elif rows[i][j // 8] >> j % 8 & 1:
            j -= 1
        else:
            i -= 1
    return matches


def _options(arguments: Sequence[bytes]) -> tuple[set[bytes], int]:
    """Return the flags, and the least length of a match that IDX reports."""
    flags = set()
    least = 0
    rest = iter(arguments)
    for word in map(bytes.lower, rest):
        if word in (b"len", b"idx", b"withmatchlen"):
            flags.add(word)
            continue
        number = next(rest, None)
        if word != b"minmatchlen" or number is None:
            raise CommandError(SYNTAX)
        least = integer(number)
    if flags >= {b"len", b"idx"}:
        raise CommandError("ERR If you want both the length and indexes, please just use IDX.")
    return flags, least


def _compare(first: bytes, second: bytes, options: Sequence[bytes]) -> Reply:
    flags, least = _options(options)
    matches = _matches(first, second)
    common = b"".join(first[match.in_first : match.in_first + match.length] for match in reversed(matches))
    if b"idx" not in flags:
        return len(common) if b"len" in flags else common
    reported = [
        [*match.ranges(), match.length] if b"withmatchlen" in flags else match.ranges()
        for match in matches
        if match.length >= least
    ]
    return {b"matches": reported, b"len": len(common)}


@command("lcs", keys=TWO_KEYS)
def lcs(session: Session, first_key: bytes, second_key: bytes, *options: bytes) -> Plan:
    def combine(replies: list[Reply]) -> Reply:
        for reply in replies:
            if type(reply) is CommandError:
                is_wrong_type = str(reply).startswith("WRONGTYPE")
                return CommandError("ERR The specified keys must contain string values") if is_wrong_type else reply
        try:
            return _compare(replies[0] or b"", replies[1] or b"", options)
        except CommandError as error:
            return error

    return KeyCommands([read(stored(first_key)), read(stored(second_key))], combine)
