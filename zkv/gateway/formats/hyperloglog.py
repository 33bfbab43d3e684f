"""A HyperLogLog sketch, which estimates the number of distinct elements, in the string format of Redis.

A sketch has 16,384 *registers*. The low 14 bits of an element's hash choose a register. The *rank* of the element is
the position of the lowest set bit among the other 50, or 51 if there is none. A register holds the highest rank that it
has seen.

The string begins with `HYLL`, a byte for the encoding, three unused bytes, and a cached 64-bit count, little-endian.
The count is stale if its highest bit is set. The registers follow in one of two encodings:

- The *dense* encoding (0) packs them into 6 bits each, beginning with the lowest bits of the first byte.
- The *sparse* encoding (1) lists runs of equal registers. `00nnnnnn` and `01nnnnnn nnnnnnnn` stand for n + 1 zeros,
  and `1vvvvvnn` stands for n + 1 registers with the value v + 1.
"""

from __future__ import annotations

import re
import struct
from base64 import b64decode, b64encode
from bisect import bisect_right
from collections.abc import Iterable, Mapping
from functools import lru_cache
from itertools import accumulate
from math import floor, inf, log, sqrt
from string import ascii_lowercase, ascii_uppercase, digits
from typing import Final

from zkv.gateway.formats.data import INT_MAX
from zkv.gateway.resp.replies import CommandError

_INDEX_BITS: Final = 14
_REGISTERS: Final = 2**_INDEX_BITS
_RANK_BITS: Final = 64 - _INDEX_BITS
_HEADER: Final = struct.Struct("<4sB3xQ")
_MAGIC: Final = b"HYLL"
_DENSE: Final = 0
_SPARSE: Final = 1
_STALE: Final = 2**63
_DENSE_BYTES: Final = _HEADER.size + _REGISTERS * 6 // 8
_SPARSE_BYTES: Final = 3000
"""A longer sparse string becomes dense, as it does in Redis with its default settings."""
_RUN: Final = re.compile(rb"\0+|(.)\1{0,3}", re.DOTALL)
_SPARSE_RANK: Final = 32
_TOO_HIGH_FOR_SPARSE: Final = re.compile(rb"[^\0-%c]" % _SPARSE_RANK)
_TWO_BYTE_CODE: Final = re.compile(rb"[\x40-\x7f].?", re.DOTALL)
_ONE_BYTE_LENGTHS: Final = bytes((code & 3 if code & 0x80 else code) + 1 for code in range(256))
_RUN_VALUES: Final = [bytes([(code >> 2 & 31) + 1 if code & 0x80 else 0]) for code in range(256)]
_EDITED_REGISTERS: Final = 16
"""For more registers than this, it is faster to decode a sparse string than to edit it for each of them."""
_BASE64: Final = f"{ascii_uppercase}{ascii_lowercase}{digits}+/".encode()
_FROM_BASE64: Final = bytes.maketrans(_BASE64, bytes(range(64)))
_TO_BASE64: Final = bytes.maketrans(bytes(range(64)), _BASE64)
"""Base64 also splits bytes into groups of 6 bits, but from the other end. Using it avoids a loop in Python."""
_HIGH_BITS: Final = int.from_bytes(b"\x80" * _REGISTERS)

_SEED: Final = 0xADC83B19
_MULTIPLIER: Final = 0xC6A4A7935BD1E995
_WORD: Final = struct.Struct("<Q")
_WORD_MASK: Final = 2**64 - 1


class Sketch:
    """The registers of one HyperLogLog."""

    def __init__(self, text: bytes | None = None) -> None:
        """Decode a string, or create an empty sketch. Raises CommandError if the string is not a sketch."""
        self._is_dense = text is not None and _header_of(text)[0] == _DENSE
        if text is None:
            self._registers = bytearray(_REGISTERS)
        else:
            data = text[_HEADER.size :]
            self._registers = _from_dense(data) if self._is_dense else _expanded(data, _run_lengths(data))

    def add(self, ranks: Mapping[int, int]) -> bool:
        """Add the elements that have these `ranks_of`, and return whether a register has changed."""
        higher = [(index, rank) for index, rank in ranks.items() if rank > self._registers[index]]
        for index, rank in higher:
            self._registers[index] = rank
        return bool(higher)

    def merge(self, other: Sketch) -> None:
        """Add the elements of another sketch, by taking the maximum of each pair of registers."""
        own = int.from_bytes(self._registers)
        others = int.from_bytes(other._registers)
        # All bytes are compared in one subtraction. A byte keeps its high bit if the own register is not the lower one.
        is_kept = ((own | _HIGH_BITS) - others) & _HIGH_BITS
        mask = is_kept - (is_kept >> 7)
        self._registers = bytearray((own & mask | others & ~mask).to_bytes(_REGISTERS))
        if other._is_dense:
            self._is_dense = True

    def count(self) -> int:
        """Return the improved estimate of Otmar Ertl (arXiv:1702.01284), which Redis uses too."""
        histogram = [self._registers.count(rank) for rank in range(_RANK_BITS + 2)]
        total = _REGISTERS * _tau(1 - histogram[-1] / _REGISTERS)
        for registers in reversed(histogram[1:-1]):
            total = (total + registers) / 2
        total += _REGISTERS * _sigma(histogram[0] / _REGISTERS)
        estimate = 0.5 / log(2) * _REGISTERS**2 / total if total else inf
        return floor(min(estimate + 0.5, INT_MAX))

    def encode(self) -> bytes:
        """Return the sketch as a string."""
        registers = bytes(self._registers)
        if not self._is_dense and not _TOO_HIGH_FOR_SPARSE.search(registers):
            runs = _to_sparse(registers)
            if _HEADER.size + len(runs) <= _SPARSE_BYTES:
                return _HEADER.pack(_MAGIC, _SPARSE, _STALE) + runs
        return _HEADER.pack(_MAGIC, _DENSE, _STALE) + b64decode(registers[::-1].translate(_TO_BASE64))[::-1]


def with_ranks(text: bytes | None, ranks: Mapping[int, int]) -> bytes | None:
    """Return a string with the elements that have these `ranks_of`, or None if it is unchanged. Raises CommandError."""
    if text is not None and _can_edit(text, ranks):
        runs = old = text[_HEADER.size :]
        for index, rank in ranks.items():
            runs = _with_rank(runs, index, rank)
        if _HEADER.size + len(runs) <= _SPARSE_BYTES:
            return None if runs == old else _HEADER.pack(_MAGIC, _SPARSE, _STALE) + runs
    sketch = Sketch(text)
    has_changed = sketch.add(ranks)
    return sketch.encode() if has_changed or text is None else None


def _can_edit(text: bytes, ranks: Mapping[int, int]) -> bool:
    is_sparse = _header_of(text)[0] == _SPARSE and len(text) <= _SPARSE_BYTES
    return is_sparse and 0 < len(ranks) <= _EDITED_REGISTERS and max(ranks.values()) <= _SPARSE_RANK


def count_of(text: bytes | None) -> int:
    """Return the count of a string, which is the cached one unless that is stale. Raises CommandError."""
    if text is None:
        return 0
    cached = _header_of(text)[1]
    return Sketch(text).count() if cached & _STALE else cached


def ranks_of(elements: Iterable[bytes]) -> dict[int, int]:
    """Return the highest rank that these elements have in each register."""
    ranks: dict[int, int] = {}
    for element in elements:
        rest, index = divmod(_murmur_hash(element), _REGISTERS)
        rank = (rest & -rest).bit_length() or _RANK_BITS + 1
        if rank > ranks.get(index, 0):
            ranks[index] = rank
    return ranks


def _murmur_hash(data: bytes) -> int:
    """Return the MurmurHash64A of some bytes."""
    state = _SEED ^ (len(data) * _MULTIPLIER & _WORD_MASK)
    whole = len(data) & ~7
    for (word,) in _WORD.iter_unpack(data[:whole]):
        mixed = word * _MULTIPLIER & _WORD_MASK
        state = (state ^ (mixed ^ mixed >> 47) * _MULTIPLIER) * _MULTIPLIER & _WORD_MASK
    if whole < len(data):
        state = (state ^ int.from_bytes(data[whole:], "little")) * _MULTIPLIER & _WORD_MASK
    state = (state ^ state >> 47) * _MULTIPLIER & _WORD_MASK
    return state ^ state >> 47


# --- the encodings ----------------------------------------------------------------------------------------------------


def _header_of(text: bytes) -> tuple[int, int]:
    """Return the encoding and the cached count of a string. Raises CommandError."""
    if len(text) >= _HEADER.size:
        magic, encoding, cached = _HEADER.unpack_from(text)
        is_dense = encoding == _DENSE and len(text) == _DENSE_BYTES
        if magic == _MAGIC and (is_dense or encoding == _SPARSE):
            return encoding, cached
    raise CommandError("WRONGTYPE Key is not a valid HyperLogLog string value.")


def _from_dense(data: bytes) -> bytearray:
    return bytearray(b64encode(data[::-1]).translate(_FROM_BASE64)[::-1])


def _run_lengths(runs: bytes) -> list[int]:
    """Return the registers that each byte stands for, with 0 for the second byte of a code. Raises CommandError."""
    if len(runs) <= 2 * _REGISTERS:
        lengths = list(runs.translate(_ONE_BYTE_LENGTHS))
        for code in _TWO_BYTE_CODE.finditer(runs):  # if the last code lacks a byte, the list gets too long
            lengths[code.start() : code.end()] = (int.from_bytes(code[0]) & 0x3FFF) + 1, 0
        if len(lengths) == len(runs) and sum(lengths) == _REGISTERS:
            return lengths
    raise CommandError("INVALIDOBJ Corrupted HLL object detected")


def _expanded(runs: bytes, lengths: list[int]) -> bytearray:
    return bytearray().join([_RUN_VALUES[code] * length for code, length in zip(runs, lengths, strict=True)])


def _with_rank(runs: bytes, index: int, rank: int) -> bytes:
    """Raise one register of a sparse string to `rank`. Only its run, and those that it may join, are decoded."""
    lengths = _run_lengths(runs)
    firsts = list(accumulate(lengths, initial=0))
    stop = bisect_right(firsts, index)
    start = stop - 1
    if ord(_RUN_VALUES[runs[start]]) >= rank:
        return runs
    while start and lengths[start - 1] and runs[start - 1] & 0x80:
        start -= 1
    while stop < len(runs) and (not lengths[stop] or runs[stop] & 0x80):
        stop += 1
    registers = _expanded(runs[start:stop], lengths[start:stop])
    registers[index - firsts[start]] = rank
    return runs[:start] + _to_sparse(bytes(registers)) + runs[stop:]


def _to_sparse(registers: bytes) -> bytes:
    return b"".join([_encoded_run(run[0][0], len(run[0])) for run in _RUN.finditer(registers)])


@lru_cache(1024)
def _encoded_run(value: int, length: int) -> bytes:
    if value:
        return bytes((0x80 | value - 1 << 2 | length - 1,))
    return bytes((length - 1,)) if length <= 64 else (0x4000 | length - 1).to_bytes(2)


# --- the corrections for registers that are empty, and for those that are full ----------------------------------------


def _sigma(share: float) -> float:
    """Return x + the sum of x ** (2 ** k) * 2 ** (k - 1) for all k from 1, where x is `share`."""
    if share == 1:
        return inf
    total = share
    power = share * share
    weight = 1.0
    while True:
        previous = total
        total += power * weight
        if total == previous:  # the further terms are too small to change a float
            return total
        power *= power
        weight *= 2


def _tau(share: float) -> float:
    """Return a third of 1 - x - the sum of (1 - x ** (2 ** -k)) ** 2 * 2 ** -k for all k from 1, where x is `share`."""
    if share in (0, 1):
        return 0.0
    total = 1 - share
    root = sqrt(share)
    weight = 0.5
    while True:
        previous = total
        total -= (1 - root) ** 2 * weight
        if total == previous:  # the further terms are too small to change a float
            return total / 3
        root = sqrt(root)
        weight /= 2
